"""A visitor's request as an app gets it, and an app's answer as the visitor does.

What lives here: what RFC 9110 has an intermediary do to header fields, and what an app is told of the
visitor. What must not: sockets, and which process of the app is asked (apps.py).
"""

from collections.abc import Iterable
from typing import Any, Final

from dws.http.proxies import TrustedProxies
from dws.messages import AppRequest

Headers = list[tuple[str, str]]

#: Fields of one connection, which end here (RFC 9110, 7.6.1).
_HOP_BY_HOP: Final = frozenset({
    "connection", "keep-alive", "proxy-connection", "proxy-authenticate", "proxy-authorization", "te",
    "trailer", "transfer-encoding", "upgrade",
})  # fmt: skip
_VIA: Final = ("via", "1.1 dws")
#: Values of Connection that name no other field.
_NAME_NONE: Final = frozenset({"keep-alive", "Keep-Alive", "close"})
_WEBSOCKET: Final = frozenset({("connection", "upgrade"), ("upgrade", "websocket")})
_SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})


def app_request(
    scope: Any, root: str, path: str, own_origins: frozenset[str], proxies: TrustedProxies | None = None
) -> AppRequest:
    """root, path: the app's prefix as the visitor sees it, and what follows. Its number is given later.

    own_origins: those by which browsers reach this process. A proxy in front may have taken HTTPS off.
    """
    host = connection = ""
    size = 0
    kept = []
    for field in scope.headers.items():
        name = field[0]
        if name not in _HOP_BY_HOP:
            kept.append(field)
            if name == "host":
                host = field[1]
            elif name == "content-length" and not size:
                size = int(field[1])
        elif name == "connection":
            connection = field[1]
        elif name == "transfer-encoding":
            size = -1
    if connection and connection not in _NAME_NONE:
        kept = _end_to_end(kept, connection)
    scheme = scope.scheme
    if own_origins and scheme == "http" and f"https://{host}" in own_origins:
        scheme = "https"
    client = _client_behind(proxies, scope) if proxies else scope.client
    told = f';host="{host}"' if host and '"' not in host and "\\" not in host else ""
    kept += (_VIA, ("forwarded", f'for="{client}"{told};proto={scheme}'))
    request = AppRequest(0, scope.method, scheme, host, client, root, path, scope.query_string, kept, size)
    # Access to /private/../open was judged as to /open: an app that routes by the raw path must not see it.
    if "/../" not in f"{scope.path}/":
        request.raw_path = scope.raw_path
    if connection and connection not in _NAME_NONE and not size:
        request.websocket = asks_for_websocket(scope)
    return request


def _client_behind(proxies: TrustedProxies, scope: Any) -> str:
    """Return the visitor as `address:port`. The port is 0 behind a proxy, which does not report it."""
    client: str = scope.client
    peer = client.rpartition(":")[0]
    visitor = proxies.visitor(peer, scope.headers)
    host = f"[{visitor}]" if ":" in visitor else visitor
    return client if host == peer else f"{host}:0"


def asks_for_websocket(scope: Any) -> bool:
    """RFC 6455, 4.2.1. Key and version are for the app's process to check."""
    options = {
        (name, option.strip().lower())
        for name, value in scope.headers.items()
        if name in ("connection", "upgrade")
        for option in value.split(",")
    }
    return options >= _WEBSOCKET and scope.method == "GET" and scope.http_version == "1.1"


def is_simple(request: AppRequest) -> bool:
    """Whether the request may be repeated, and has no body."""
    return not request.size and request.method in _SAFE_METHODS


def answer_headers(fields: Iterable[tuple[str, str]], *, keeps_length: bool) -> Headers:
    """keeps_length: the length is not known from the answer itself."""
    connection = ""
    lengths: Headers = []
    kept: Headers = []
    for name, value in fields:
        lower = name.lower()
        if lower == "connection":
            connection = value
        elif lower == "content-length":
            lengths.append((lower, value))
        elif lower not in _HOP_BY_HOP:
            kept.append((lower, value))
    if connection and connection not in _NAME_NONE:
        kept = _end_to_end(kept, connection)
    return kept + lengths[:1] if keeps_length else kept


def _end_to_end(fields: Headers, connection: str) -> Headers:
    """Without those that `connection` names, the field's value."""
    named = {name.strip().lower() for name in connection.split(",")}
    return [field for field in fields if field[0] not in named]
