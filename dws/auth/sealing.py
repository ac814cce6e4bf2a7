"""Generates, verifies and encrypts the secrets that the cluster stores. No error message contains one.

A secret is stored in a libsodium sealed box for the cluster's identity key. Any client can therefore encrypt
one, but only a node with the key file can read it. A key rotation keeps the identity, so secrets survive it.
"""

import hmac
import secrets
from base64 import b32encode
from typing import Final

from nacl.exceptions import CryptoError
from nacl.public import PrivateKey, PublicKey, SealedBox
from zmq.utils import z85

from dws.errors import IntegrityError
from dws.protocol.limits import CONFIG_MAX_PAGES
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import AccessKey, BadToken
from patterns.zeromq.curve import KeyPair


def seal(secret: str, cluster_public_key: bytes) -> bytes:
    """Encrypt a secret for the cluster with this public key, which is in ZeroMQ's Z85 encoding."""
    return SealedBox(PublicKey(z85.decode(cluster_public_key))).encrypt(secret.encode())


def unseal(sealed: bytes, identity: KeyPair) -> str:
    """Decrypt a secret. Raises IntegrityError if it is damaged or was encrypted for another cluster."""
    try:
        return SealedBox(PrivateKey(z85.decode(identity.secret))).decrypt(sealed).decode()
    except (CryptoError, UnicodeDecodeError):
        raise IntegrityError("the stored secret cannot be decrypted with this cluster's key file") from None


_ID_PREFIX: Final = "DWK"
#: The same lengths as at AWS, so that every client accepts them.
_ID_CHARS: Final = 20
_SECRET_CHARS: Final = 40


class UnknownKey(BadToken):
    """No access key has this id and secret."""


def new_credentials() -> tuple[str, str]:
    """Return a random access key id and secret."""
    key_id = _ID_PREFIX + b32encode(secrets.token_bytes(_ID_CHARS)).decode()
    return key_id[:_ID_CHARS], secrets.token_hex(_SECRET_CHARS // 2)


class AccessKeyChecker:
    """A verifier of named access keys, for a node that has the cluster's `identity`."""

    def __init__(self, identity: KeyPair) -> None:
        self._identity = identity
        self._opened: dict[bytes, str] = {}

    def secret_of(self, key: AccessKey, now: float) -> str:
        """Return the secret with which a request must be signed. Raises BadToken."""
        if reason := key.why_invalid(now):
            raise BadToken(reason, f"the access key {reason}")
        secret = self._opened.get(key.sealed_secret)
        if secret is None:
            try:
                secret = unseal(key.sealed_secret, self._identity)
            except IntegrityError:
                raise BadToken("was created under another key file; create it again") from None
            if len(self._opened) >= CONFIG_MAX_PAGES:
                self._opened.clear()
            self._opened[key.sealed_secret] = secret
        return secret

    def verify(self, config: ClusterConfig, key_id: str, secret: str, now: float) -> AccessKey:
        """Return the access key with this id and secret. Raises BadToken."""
        key = config.keys.get(key_id)
        if key is None or not hmac.compare_digest(self.secret_of(key, now).encode(), secret.encode()):
            reason = "the access key's secret is wrong" if key else "no access key has the ID in the token"
            raise UnknownKey("is not that of a known access key", reason)
        return key
