"""The header fields of an upstream's response, which are decoded only if something reads or changes them."""

from functools import lru_cache
from itertools import compress
from typing import Final

from msgspec import Struct

from dws.protocol.limits import KIB
from dws.web.base.content.conditional import CACHE_HEADERS, private_headers
from dws.web.server.forwarding import PLAIN_OPTIONS, filter_response_headers
from dws.web.server.headers import Headers, ResponseHead, Spelling, status_line

_PLAIN_OPTIONS: Final = frozenset(it.encode() for it in PLAIN_OPTIONS)


class _Layout(Struct, frozen=True, gc=False):
    """What follows from the names of a response's fields. The lists have one item for each field.

    Attributes:
        positions: The positions of the fields with each lower-case name.
        template: A format for all values, which yields the forwarded lines except Date and Content-Length.
        private_template: The same without the headers about caching.
    """

    names: list[str]
    is_forwarded: list[bool]
    positions: dict[str, list[int]]
    spelling: Spelling
    template: bytes
    private_template: bytes


def _layout(name_lines: bytes, connection: str = "") -> _Layout:
    spelled = name_lines.decode().split()
    names = [it.lower() for it in spelled]
    # Of all values, only that of Connection decides what is forwarded.
    kept = dict(filter_response_headers(((it, connection) for it in names), keeps_length=True))
    positions: dict[str, list[int]] = {}
    for position, name in enumerate(names):
        positions.setdefault(name, []).append(position)
    copied = kept.keys() - {"date", "content-length"}
    spelling = Spelling(zip(names, spelled, strict=True))

    def template(wanted: set[str]) -> bytes:
        lines = (f"{it.replace('%', '%%')}: %b\r\n" if it.lower() in wanted else "%.0b" for it in spelled)
        return "".join(lines).encode()

    private = template({it for it in copied if not it.endswith(CACHE_HEADERS)})
    return _Layout(names, [it in kept for it in names], positions, spelling, template(copied), private)


@lru_cache(16)
def _private_caching(cache_control: bytes) -> str:
    return private_headers([("cache-control", cache_control.decode("latin-1"))])[0][1]


#: Each upstream sends the same names in the same order. Only layouts of a usual size are cached.
_cached_layout: Final = lru_cache(64)(_layout)


class ResponseFields:
    """The fields that httptools has parsed and validated, given as name, value, name, value, and so on."""

    __slots__ = ("_layout", "_values", "spelling")

    def __init__(self, raw: list[bytes]) -> None:
        self._values = tuple(map(bytes.rstrip, raw[1::2]))
        name_lines = b"\n".join(raw[::2])
        self._layout = _cached_layout(name_lines) if len(name_lines) <= KIB else _layout(name_lines)
        self.spelling = self._layout.spelling
        """The lower-case names of all fields, with the way in which the upstream wrote each."""
        if (connection := self.get("connection")) and connection not in _PLAIN_OPTIONS:
            self._layout = _layout(name_lines, connection.decode("latin-1"))

    def get(self, name: str) -> bytes:
        """Return the values of the fields with a lower-case name, joined by commas, or b""."""
        return b",".join(map(self._values.__getitem__, self._layout.positions.get(name, ())))

    def headers(self) -> Headers:
        """Return the fields that are not hop-by-hop, with lower-case names."""
        values = b"\n".join(self._values).decode("latin-1").split("\n")
        return list(compress(zip(self._layout.names, values, strict=False), self._layout.is_forwarded))

    def head(self, status: int, length: int, *, is_private: bool = False) -> ResponseHead:
        """Serialize `headers`, or their `private_headers`, for a body of this length."""
        template, own = self._layout.template, f"{self.spelling['content-length']}: {length}\r\n"
        if is_private:
            template, caching = self._layout.private_template, _private_caching(self.get("cache-control"))
            own = f"{self.spelling['cache-control']}: {caching}\r\n{own}"
        return ResponseHead(status_line(status) + template % self._values + own.encode(), length)
