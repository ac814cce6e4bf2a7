"""The rules of RFC 9110 for proxies: what is forwarded, and which requests may be repeated."""

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from dws.web.server.exchange import Exchange
from dws.web.server.headers import Headers

#: Headers that apply to a single connection and are not forwarded (RFC 9110, 7.6.1).
HOP_BY_HOP: Final = frozenset({
    "connection", "keep-alive", "proxy-connection", "proxy-authenticate", "proxy-authorization", "te",
    "trailer", "transfer-encoding", "upgrade",
})  # fmt: skip
#: Values of the Connection header that do not name another header.
PLAIN_OPTIONS: Final = frozenset({"keep-alive", "Keep-Alive", "close"})
SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})
#: After a switch to one of these, further requests would reach the upstream without being authorized.
_CARRY_HTTP: Final = ("h2", "http", "tls")
#: The headers that a server trusts because its proxy sets them, in every spelling that `folded` unites.
FORGEABLE: Final = re.compile(r"x[\W_](forwarded[\W_].*|real[\W_]ip)")
#: Tells an app or an upstream whom dws has admitted.
USER_FIELD: Final = "x-forwarded-user"
_FOLDED: Final = "".join(it.lower() if it.isalnum() else "-" for it in map(chr, range(128)))


@lru_cache(64)  # small, because a visitor's names can be large
def folded(name: str) -> str:
    """Return a header name as CGI, PHP and WSGI may read it. They take any punctuation for a hyphen."""
    return name.translate(_FOLDED)


def upgrade_of(request: Exchange) -> str:
    """Return the protocols to which a request asks to switch and may switch, or ""."""
    offered, options = (
        [it.strip() for value in request.headers.get_all(name) for it in value.split(",")]
        for name in ("upgrade", "connection")
    )
    if request.http_version != "1.1" or "upgrade" not in map(str.lower, options):
        return ""
    return ", ".join(it for it in offered if it and not it.lower().startswith(_CARRY_HTTP))


def is_websocket_upgrade(request: Exchange) -> bool:
    """Return True for a WebSocket handshake (RFC 6455, 4.2.1). The app process checks key and version."""
    return request.method == "GET" and "websocket" in upgrade_of(request).lower().split(", ")


def filter_response_headers(fields: Iterable[tuple[str, str]], *, keeps_length: bool) -> Headers:
    """Return an app's response headers without hop-by-hop ones. Keep Content-Length if `keeps_length`."""
    connection = ""
    lengths: Headers = []
    kept: Headers = []
    for name, value in fields:
        lower = name.lower()
        if lower == "connection":
            connection = f"{connection},{value}" if connection else value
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
