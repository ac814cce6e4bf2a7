"""The two keys of encrypted backups.

The recovery key is an age identity, and reads everything. The write key is derived from it, and stays in the
cluster. It encrypts content, but decrypts only the metadata that incremental backups and pruning need.
"""

import hmac
import re
from base64 import b32decode, b64decode, b64encode
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final, Self

import pyrage
from blake3 import blake3
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from nacl.exceptions import CryptoError
from nacl.secret import Aead

from dws.errors import ConfigError, IntegrityError
from dws.primitives.pasted import bare_credential

_PREFIX: Final = "AGE-SECRET-KEY-1"
_ALTERED: Final = "it is truncated or altered"
_TO_BASE32: Final = str.maketrans("QPZRY9X8GF2TVDW0S3JN54KHCE6MUA7L", "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567")
#: The start of an age file (https://age-encryption.org/v1) whose first recipient is an X25519 key.
_AGE_START: Final = re.compile(
    rb"(?P<header>age-encryption\.org/v1\n-> X25519 (?P<share>.{43})\n(?P<wrapped_key>.{43}).*?\n---)"
    rb" (?P<mac>.{43})\n(?P<nonce>.{16})(?=.)",
    re.DOTALL,
)
#: A chunk of an age file has 64 KiB of content and a tag.
_AGE_CHUNK_BYTES: Final = 65_552


@dataclass(frozen=True)
class WriteKey:
    """What a cluster needs to write backups.

    Attributes:
        recipient: The public half of the recovery key.
        key_file: The cluster's key file, encrypted for the recipient, or b"" if the cluster has none.
    """

    recipient: str
    metadata_key: bytes = field(repr=False)
    key_file: bytes = field(default=b"", repr=False)

    @property
    def id(self) -> str:
        """A short name of the recovery key that reveals nothing about it."""
        return blake3(self.metadata_key, derive_key_context="dws backups 1: key id").hexdigest()[:8]

    def encrypt(self, data: bytes) -> bytes:
        """Return an age file that only the recovery key can decrypt."""
        encrypted: bytes = pyrage.encrypt(data, [pyrage.x25519.Recipient.from_str(self.recipient)])
        return encrypted

    def seal(self, name: str, data: bytes) -> bytes:
        """Encrypt metadata. The object's name is authenticated too, so that a store cannot swap objects."""
        return bytes(Aead(self.metadata_key).encrypt(data, name.encode()))

    def unseal(self, name: str, sealed: bytes) -> bytes:
        try:
            return Aead(self.metadata_key).decrypt(sealed, name.encode())
        except CryptoError:
            raise IntegrityError(_ALTERED) from None


@dataclass(frozen=True)
class RecoveryKey:
    """The secret that reads backups. `text` is the line that `dws backup-key` prints."""

    text: str = field(repr=False)

    @classmethod
    def generate(cls) -> Self:
        return cls(str(pyrage.x25519.Identity.generate()))

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a key in any letter case, with any spaces, quotes and comments. Raises ConfigError."""
        cleaned = re.sub(r"""#[^\r\n]*|[\s"'\ufeff]""", "", bare_credential(text)).upper()
        if not cleaned.startswith(_PREFIX):
            raise ConfigError(f"invalid recovery key: `dws backup-key` prints one that starts with {_PREFIX}")
        try:
            return cls(str(pyrage.x25519.Identity.from_str(cleaned)))
        except (pyrage.IdentityError, UnicodeEncodeError):
            raise ConfigError("the recovery key is truncated or mistyped: its checksum is wrong") from None

    def write_key(self) -> WriteKey:
        metadata_key = blake3(self.text.encode(), derive_key_context="dws backups 1: metadata").digest()
        return WriteKey(str(pyrage.x25519.Identity.from_str(self.text).to_public()), metadata_key)

    @cached_property
    def _private_key(self) -> X25519PrivateKey:
        # The text is Bech32: base 32 with another alphabet, and a checksum of six characters.
        encoded = self.text[len(_PREFIX) : -6].translate(_TO_BASE32)
        return X25519PrivateKey.from_private_bytes(b32decode(f"{encoded}===="))

    def decrypt(self, encrypted: bytes | memoryview) -> bytes:
        """Return the content of an age file. Raises IntegrityError.

        pyrage would take several times as long and hold the GIL, which stops a restore's other threads.
        """
        if not (start := _AGE_START.match(encrypted)):
            raise IntegrityError(_ALTERED)
        try:
            share, wrapped_key = (b64decode(start[it] + b"=") for it in ("share", "wrapped_key"))
            secret = self._private_key.exchange(X25519PublicKey.from_public_bytes(share))
            salt = share + self._private_key.public_key().public_bytes_raw()
            wrapper = ChaCha20Poly1305(_derive(secret, salt, b"age-encryption.org/v1/X25519"))
            file_key = wrapper.decrypt(bytes(12), wrapped_key, None)
            mac = hmac.digest(_derive(file_key, b"", b"header"), start["header"], "sha256")
            if not hmac.compare_digest(b64encode(mac), start["mac"] + b"="):
                raise IntegrityError(_ALTERED)
            cipher = ChaCha20Poly1305(_derive(file_key, start["nonce"], b"payload"))
            rest, chunks = memoryview(encrypted)[start.end() :], list[bytes]()
            while rest:
                chunk, rest = rest[:_AGE_CHUNK_BYTES], rest[_AGE_CHUNK_BYTES:]
                # The nonce numbers the chunks and marks the last one, which reveals a truncation.
                chunks.append(cipher.decrypt(len(chunks).to_bytes(11) + bytes([not rest]), chunk, None))
        except (InvalidTag, ValueError):
            raise IntegrityError(_ALTERED) from None
        return b"".join(chunks)


def _derive(secret: bytes, salt: bytes, purpose: bytes) -> bytes:
    return HKDF(SHA256(), 32, salt, purpose).derive(secret)
