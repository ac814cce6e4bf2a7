"""The rules of RFC 9110 for proxies: which headers are forwarded, and which requests may be repeated."""

from collections.abc import Iterable
from typing import Final

from dws.web.server.headers import Headers

#: Headers that apply to a single connection and are not forwarded (RFC 9110, 7.6.1).
HOP_BY_HOP: Final = frozenset({
    "connection", "keep-alive", "proxy-connection", "proxy-authenticate", "proxy-authorization", "te",
    "trailer", "transfer-encoding", "upgrade",
})  # fmt: skip
#: Values of the Connection header that do not name another header.
PLAIN_OPTIONS: Final = frozenset({"keep-alive", "Keep-Alive", "close"})
SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})


def filter_response_headers(fields: Iterable[tuple[str, str]], *, keeps_length: bool) -> Headers:
    """Return an app's response headers without hop-by-hop ones. Keep Content-Length if `keeps_length`."""
    connection = ""
    lengths: Headers = []
    kept: Headers = []
    for name, value in fields:
        lower = name.lower()
        if lower == "connection":
            connection = value
        elif lower == "content-length":
            lengths.append((lower, value))
        elif lower not in HOP_BY_HOP:
            kept.append((lower, value))
    if connection and connection not in PLAIN_OPTIONS:
        kept = end_to_end(kept, connection)
    return kept + lengths[:1] if keeps_length else kept


def end_to_end(fields: Headers, connection: str) -> Headers:
    """Return `fields` without the headers that the Connection header value `connection` lists."""
    named = {name.strip().lower() for name in connection.split(",")}
    return [field for field in fields if field[0] not in named]
