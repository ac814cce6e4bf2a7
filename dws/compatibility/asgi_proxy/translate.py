"""The path and headers with which a visitor's request, given as an ASGI scope, reaches the upstream."""

import re
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import quote, unquote

from dws.tenancy.upstreams import Upstream

#: The characters that a path may contain without percent-encoding.
_IN_PATH: Final = "/:@!$&'()*+,;=[]"
#: Headers that an upstream trusts because its proxy sets them. CGI and WSGI read "_" and "-" alike.
_FORGEABLE: Final = re.compile(r"forwarded|x[-_]forwarded[-_].*|x[-_]real[-_]ip")
#: Headers about the visitor's connection. The gateway has removed the other hop-by-hop headers.
_OF_CONNECTION: Final = re.compile(r"host|expect|connection|upgrade|sec-websocket-.*")
#: A request that has passed this many gateways is taken to be in a loop.
_HOPS_MAX: Final = 8


def upstream_path(upstream: Upstream, scope: Mapping[str, Any]) -> str:
    """Return the path as the visitor encoded it, unless the upstream could read that as another path than
    the one that the gateway routed and authorized."""
    root: str = scope["root_path"]
    raw: str = scope.get("raw_path", b"").decode()
    raw_root = "/".join(raw.split("/")[: root.count("/") + 1])
    if raw.startswith("/") and unquote(raw_root) == root:
        # This encodes backslashes, which the URL parser of Node.js reads as slashes.
        rest = quote(raw.removeprefix(raw_root), _IN_PATH + "%")
    else:
        rest = quote(scope["path"].removeprefix(root), _IN_PATH)
    path = rest if upstream.strip_prefix else quote(root, _IN_PATH) + rest
    # After two leading slashes, URL parsers expect a host name.
    return "/" + path.lstrip("/")


def upstream_headers(upstream: Upstream, scope: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the visitor's headers, with forwarding headers that the visitor cannot forge."""
    received = [(name.decode("latin-1"), _text(value)) for name, value in scope["headers"]]
    last = dict(received)
    host = last.get("host", "")
    own = {
        # An HTTPS server expects the name that its certificate was checked against.
        "host": host if host and upstream.scheme == "http" else upstream.authority,
        # The gateway appends its own Forwarded header to those of the visitor.
        "forwarded": last.get("forwarded", ""),
        "x-forwarded-for": scope["client"][0] if scope["client"] else "",
        "x-forwarded-host": host,
        "x-forwarded-proto": "https" if scope["scheme"] in ("https", "wss") else "http",
        "x-forwarded-prefix": quote(scope["root_path"], _IN_PATH) if upstream.strip_prefix else "",
    }
    kept = [it for it in received if not (_FORGEABLE.fullmatch(it[0]) or _OF_CONNECTION.fullmatch(it[0]))]
    return [(name, value) for name, value in own.items() if value] + kept


def is_looping(scope: Mapping[str, Any]) -> bool:
    """Return True if the request's Via headers show that it keeps returning to a gateway."""
    via = b",".join(value for name, value in scope["headers"] if name == b"via")
    return via.count(b" dws") >= _HOPS_MAX


def _text(value: bytes) -> str:
    """Decode a header value for the HTTP client, which can send only UTF-8."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value.decode("latin-1")
