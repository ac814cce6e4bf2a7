"""The text form of an invitation: one word of lower-case letters and digits after `dws1-`.

It needs no quoting in a shell, and no error message contains any part of it.
"""

import re
from base64 import b32decode, b32encode
from dataclasses import dataclass, field
from typing import Final, Self

import msgspec
from blake3 import blake3

from dws.errors import ConfigError
from patterns.address import Address

SECRET_BYTES: Final = 16

_PREFIX: Final = "dws1-"
_KEY_BYTES: Final = 32
_CHECK_BYTES: Final = 4
#: What terminals, mail and chat programs add to a copied line: spaces, line breaks, quotes and brackets.
_PASTE_NOISE: Final = re.compile("[\\s\"'`\\\\<>\u00ad\u200b\u2018\u2019\u201c\u201d\ufeff]")


@dataclass(frozen=True)
class Invitation:
    """The agents to ask, the cluster's public key as 32 bytes, and the secret that admits one host."""

    agents: tuple[Address, ...]
    cluster_key: bytes
    secret: bytes = field(repr=False)

    def line(self) -> str:
        body = msgspec.msgpack.encode((self.cluster_key, self.secret, list(map(str, self.agents))))
        return _PREFIX + b32encode(body + blake3(body).digest(_CHECK_BYTES)).decode().rstrip("=").lower()

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a pasted invitation. Raise ConfigError if it is incomplete or altered."""
        line = _PASTE_NOISE.sub("", text).lower()
        if not line.startswith(_PREFIX):
            raise ConfigError(
                f"this is not an invitation, which starts with {_PREFIX}; `dws host invite` prints one on a"
                " host of the cluster"
            )
        try:
            return cls._decoded(line)
        except (ValueError, msgspec.DecodeError):
            raise ConfigError(
                "the invitation is incomplete or altered; copy the whole line that `dws host invite` printed"
            ) from None

    @classmethod
    def _decoded(cls, line: str) -> Self:
        encoded = line.removeprefix(_PREFIX)
        body = b32decode(encoded + "=" * (-len(encoded) % 8), casefold=True)[:-_CHECK_BYTES]
        cluster_key, secret, agents = msgspec.msgpack.decode(body, type=tuple[bytes, bytes, list[str]])
        invitation = cls(tuple(map(Address.parse, agents)), cluster_key, secret)
        if invitation.line() != line or len(cluster_key) != _KEY_BYTES or not agents:
            raise ValueError("wrong checksum or content")
        return invitation
