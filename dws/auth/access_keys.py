"""The secrets of named access keys: generating them, encrypting them for storage, and verifying them.

A secret is stored in a libsodium sealed box for the cluster's identity key. An admin client can therefore
create a key, but only a node with the key file can read it. A key rotation keeps the identity, so access keys
survive it. Error messages never contain a secret.
"""

import hmac
import secrets
from base64 import b32encode
from typing import Final

from nacl.exceptions import CryptoError
from nacl.public import PrivateKey, PublicKey, SealedBox
from zmq.utils import z85

from dws.limits import CONFIG_MAX_PAGES
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import AccessKey, BadToken
from patterns.zeromq.curve import KeyPair

_ID_PREFIX: Final = "DWK"
#: The same lengths as at AWS, so that every client accepts them.
_ID_CHARS: Final = 20
_SECRET_CHARS: Final = 40


def new_credentials() -> tuple[str, str]:
    """Return a random access key id and secret."""
    key_id = _ID_PREFIX + b32encode(secrets.token_bytes(_ID_CHARS)).decode()
    return key_id[:_ID_CHARS], secrets.token_hex(_SECRET_CHARS // 2)


def seal(secret: str, cluster_public_key: bytes) -> bytes:
    """Encrypt a secret for the cluster with this public key, which is in ZeroMQ's Z85 encoding."""
    return SealedBox(PublicKey(z85.decode(cluster_public_key))).encrypt(secret.encode())


class AccessKeyChecker:
    """A verifier of named access keys, for a node that has the cluster's `identity`."""

    def __init__(self, identity: KeyPair) -> None:
        self._box = SealedBox(PrivateKey(z85.decode(identity.secret)))
        self._opened: dict[bytes, str] = {}

    def secret_of(self, key: AccessKey, now: float) -> str:
        """Return the secret with which a request must be signed. Raises BadToken."""
        if reason := key.why_invalid(now):
            raise BadToken(reason)
        secret = self._opened.get(key.sealed_secret)
        if secret is None:
            try:
                secret = self._box.decrypt(key.sealed_secret).decode()
            except (CryptoError, UnicodeDecodeError):
                raise BadToken("was created under another key file; create it again") from None
            if len(self._opened) >= CONFIG_MAX_PAGES:
                self._opened.clear()
            self._opened[key.sealed_secret] = secret
        return secret

    def verify(self, config: ClusterConfig, key_id: str, secret: str, now: float) -> AccessKey:
        """Return the access key with this id and secret. Raises BadToken."""
        key = config.keys.get(key_id)
        if key is None or not hmac.compare_digest(self.secret_of(key, now).encode(), secret.encode()):
            raise BadToken("is not that of a known access key")
        return key
