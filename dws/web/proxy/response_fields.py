"""The header fields of an upstream's response, which are decoded only if something reads or changes them."""

from functools import lru_cache
from itertools import compress
from typing import Final

from msgspec import Struct

from dws.web.server.forwarding import PLAIN_OPTIONS, filter_response_headers
from dws.web.server.headers import Headers, ResponseHead, Spelling, status_line

_PLAIN_OPTIONS: Final = frozenset(it.encode() for it in PLAIN_OPTIONS)


class _Layout(Struct, frozen=True, gc=False):
    """What follows from the names of a response's fields. The lists have one item for each field.

    Attributes:
        positions: The positions of the fields with each lower-case name.
        template: A format for all values, which yields the forwarded lines except Date and Content-Length.
    """

    names: list[str]
    is_forwarded: list[bool]
    positions: dict[str, list[int]]
    spelling: Spelling
    template: bytes


# Each upstream sends the same names in the same order. The cache is small, because keys can be large.
@lru_cache(64)
def _layout(name_lines: bytes, connection: bytes = b"") -> _Layout:
    spelled = name_lines.decode().split()
    names = [it.lower() for it in spelled]
    kept = dict(
        filter_response_headers(((it, connection.decode("latin-1")) for it in names), keeps_length=True)
    )
    positions: dict[str, list[int]] = {}
    for position, name in enumerate(names):
        positions.setdefault(name, []).append(position)
    template = "".join(
        f"{it.replace('%', '%%')}: %b\r\n"
        if name in kept and name not in ("date", "content-length")
        else "%.0b"
        for name, it in zip(names, spelled, strict=True)
    )
    spelling = Spelling(zip(names, spelled, strict=True))
    return _Layout(names, [it in kept for it in names], positions, spelling, template.encode())


class ResponseFields:
    """The fields that httptools has parsed and validated, given as name, value, name, value, and so on."""

    __slots__ = ("_layout", "_values", "spelling")

    def __init__(self, raw: list[bytes]) -> None:
        self._values = raw[1::2]
        self._layout = _layout(name_lines := b"\n".join(raw[::2]))
        self.spelling = self._layout.spelling
        """The lower-case names of all fields, with the way in which the upstream wrote each."""
        if (connection := self.get("connection")) and connection not in _PLAIN_OPTIONS:
            self._layout = _layout(name_lines, connection)

    def get(self, name: str) -> bytes:
        """Return the values of the fields with a lower-case name, joined by commas, or b""."""
        return b",".join(map(self._values.__getitem__, self._layout.positions.get(name, ())))

    def headers(self) -> Headers:
        """Return the fields that are not hop-by-hop, with lower-case names."""
        values = b"\n".join(self._values).decode("latin-1").split("\n")
        return list(compress(zip(self._layout.names, values, strict=False), self._layout.is_forwarded))

    def head(self, status: int, length: int) -> ResponseHead:
        """Serialize `headers` for a body of this length."""
        own = f"{self.spelling['content-length']}: {length}\r\n".encode()
        return ResponseHead(status_line(status) + self._layout.template % tuple(self._values) + own, length)
