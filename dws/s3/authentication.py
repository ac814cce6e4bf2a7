"""Finds the access key of an S3 request, and verifies the request's signature with its secret.

Every request is judged by the current configuration, so a revoked or expired key also ends the URLs that were
presigned with it. If the cluster has no authentication keys, every signature is accepted.
"""

import time
from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

from dws.auth.keyring import Keyring
from dws.httpd.exchange import Exchange
from dws.s3 import access_keys
from dws.s3.permissions import Permissions
from dws.s3.signatures import SignatureChain, signature_of
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import AccessKey, BadToken


class Authenticated(NamedTuple):
    """The permissions of a request's sender, and the signature's `payload` and `chain` to verify the body."""

    permissions: Permissions
    payload: str
    chain: SignatureChain | None


class Authenticator:
    """A verifier of S3 requests that are signed with a named or a stateless access key.

    Args:
        keyring: The cluster's keys, or None if it has none.
        current_config: Returns the cluster's current configuration.
        on_key_use: Called with the named key of each request whose signature is valid.
    """

    def __init__(
        self, keyring: Keyring | None, current_config: Callable[[], Awaitable[ClusterConfig]],
        on_key_use: Callable[[AccessKey], None],
    ) -> None:  # fmt: skip
        self.has_keys = keyring is not None
        self._keyring = keyring
        self._current_config = current_config
        self._on_key_use = on_key_use
        if keyring is not None:
            # Imported lazily, because clusters without keys never need PyNaCl.
            from dws.auth.access_keys import AccessKeyChecker

            self._checker = AccessKeyChecker(keyring.identity)

    async def authenticate(self, exchange: Exchange, query: Mapping[str, str]) -> Authenticated:
        """Verify the signature of a request's head. Raises S3Error or DwsError."""
        signature = signature_of(query, exchange.headers, time.time())
        config = await self._current_config()
        if self._keyring is None:
            return Authenticated(Permissions(config), signature.payload, None)
        # Named keys come first: an imported id can have any form, even that of a stateless key.
        if (key := config.keys.get(signature.access_key)) is not None:
            try:
                grant, secret = key.grant, self._checker.secret_of(key, time.time())
            except BadToken as error:
                raise access_keys.invalid_key(str(error)) from None
        else:
            secrets = tuple(self._keyring.secrets())
            grant, secret = access_keys.check(signature.access_key, secrets, time.time())
        chain = SignatureChain(signature, secret)
        chain.check_head(exchange.method, exchange.raw_path, query, exchange.headers)
        if key is not None:
            self._on_key_use(key)
        author = f"access key {key.name}" if key else f"stateless key {signature.access_key}"
        return Authenticated(Permissions(config, grant, key, author), signature.payload, chain)
