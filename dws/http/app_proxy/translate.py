"""Translation of requests and responses between HTTP clients and apps.

Headers are handled as RFC 9110 requires of a proxy, and the app receives the client's address and scheme.
"""

from collections.abc import Iterable
from typing import Final

from dws.httpd.exchange import Exchange
from dws.httpd.headers import Headers
from dws.httpd.trusted_proxies import TrustedProxies, says_https
from dws.protocol.messages import AppRequest
from patterns.address import bracketed

#: Headers that apply to a single connection and are not forwarded (RFC 9110, 7.6.1).
_HOP_BY_HOP: Final = frozenset({
    "connection", "keep-alive", "proxy-connection", "proxy-authenticate", "proxy-authorization", "te",
    "trailer", "transfer-encoding", "upgrade",
})  # fmt: skip
_VIA: Final = ("via", "1.1 dws")
#: Values of the Connection header that do not name another header.
_PLAIN_OPTIONS: Final = frozenset({"keep-alive", "Keep-Alive", "close"})
_WEBSOCKET: Final = frozenset({("connection", "upgrade"), ("upgrade", "websocket")})
_SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})


def app_request(
    request: Exchange,
    root: str,
    path: str,
    own_origins: frozenset[str],
    proxies: TrustedProxies | None = None,
) -> AppRequest:
    """Build the message that forwards an HTTP request to an app. The router sets its request ID later.

    Args:
        root: The app's prefix in the client's URL.
        path: The rest of the URL path.
        own_origins: This process's public origins. They reveal that a reverse proxy has terminated HTTPS.
        proxies: The reverse proxies that may report the client's address and scheme.
    """
    host = connection = ""
    size = 0
    kept = []
    for field in request.headers.items():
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
    if connection and connection not in _PLAIN_OPTIONS:
        kept = _end_to_end(kept, connection)
    scheme = request.scheme
    if proxies and (proto := request.known.x_forwarded_proto) and proxies.trusts(request.connection.host):
        scheme = "https" if says_https(proto) else "http"
    elif own_origins and scheme == "http" and f"https://{host}" in own_origins:
        scheme = "https"
    client = _client_behind(proxies, request) if proxies else request.client
    host_part = f';host="{host}"' if host and '"' not in host and "\\" not in host else ""
    kept += (_VIA, ("forwarded", f'for="{client}"{host_part};proto={scheme}'))
    message = AppRequest(
        0, request.method, scheme, host, client, root, path, request.query_string, kept, size
    )
    # /private/../open was authorized as /open, so an app that routes by the raw path must not see it.
    if "/../" not in f"{request.path}/":
        message.raw_path = request.raw_path
    if connection and connection not in _PLAIN_OPTIONS and not size:
        message.websocket = is_websocket_upgrade(request)
    return message


def _client_behind(proxies: TrustedProxies, request: Exchange) -> str:
    """Return the original client's `address:port`. The port is 0 if it came through a reverse proxy."""
    client = request.client
    peer = client.rpartition(":")[0]
    host = bracketed(proxies.visitor(peer, request.headers))
    return client if host == peer else f"{host}:0"


def is_websocket_upgrade(request: Exchange) -> bool:
    """Return True for a WebSocket handshake (RFC 6455, 4.2.1). The app process checks key and version."""
    options = {
        (name, option.strip().lower())
        for name, value in request.headers.items()
        if name in ("connection", "upgrade")
        for option in value.split(",")
    }
    return options >= _WEBSOCKET and request.method == "GET" and request.http_version == "1.1"


def is_retryable(request: AppRequest) -> bool:
    """Return True if the request has a safe method and no body, so it can be retried."""
    return not request.size and request.method in _SAFE_METHODS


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
        elif lower not in _HOP_BY_HOP:
            kept.append((lower, value))
    if connection and connection not in _PLAIN_OPTIONS:
        kept = _end_to_end(kept, connection)
    return kept + lengths[:1] if keeps_length else kept


def _end_to_end(fields: Headers, connection: str) -> Headers:
    """Return `fields` without the headers that the Connection header value `connection` lists."""
    named = {name.strip().lower() for name in connection.split(",")}
    return [field for field in fields if field[0] not in named]
