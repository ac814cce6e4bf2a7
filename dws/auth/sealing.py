"""Encryption of the secrets that are stored in the cluster, such as access keys and TLS keys.

A secret is stored in a libsodium sealed box for the cluster's identity key. Any client can therefore encrypt
one, but only a node with the key file can read it. A key rotation keeps the identity, so secrets survive it.
"""

from nacl.exceptions import CryptoError
from nacl.public import PrivateKey, PublicKey, SealedBox
from zmq.utils import z85

from dws.errors import IntegrityError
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
