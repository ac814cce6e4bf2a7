"""The two keys of encrypted backups.

The recovery key is an age identity, and reads everything. The write key is derived from it, and stays in the
cluster. It encrypts content, but decrypts only the metadata that incremental backups and pruning need.
"""

import re
from dataclasses import dataclass, field
from typing import Final, Self

import pyrage
from blake3 import blake3
from nacl.exceptions import CryptoError
from nacl.secret import Aead

from dws.errors import ConfigError, IntegrityError
from dws.primitives.pasted import bare_credential

_PREFIX: Final = "AGE-SECRET-KEY-1"
_ALTERED: Final = "it is truncated or altered"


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

    def decrypt(self, encrypted: bytes) -> bytes:
        try:
            data: bytes = pyrage.decrypt(encrypted, [pyrage.x25519.Identity.from_str(self.text)])
        except (pyrage.DecryptError, OSError):
            raise IntegrityError(_ALTERED) from None
        return data
