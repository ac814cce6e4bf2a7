"""Translates an HTTP client's request for an upstream or an app, as RFC 9110 requires of a proxy."""

from functools import lru_cache
from typing import Final

from msgspec import Struct

from dws.protocol.messages import AppRequest
from dws.routing.table import Backend
from dws.web.base.content.conditional import private_headers
from dws.web.proxy.compression import ETAG_SUFFIXES
from dws.web.proxy.header_rules import HeaderRules
from dws.web.proxy.request_head import HeaderChanges, Request, changed_headers
from dws.web.server.exchange import Exchange
from dws.web.server.forwarding import (
    FORGEABLE,
    HOP_BY_HOP,
    PLAIN_OPTIONS,
    SAFE_METHODS,
    end_to_end,
    folded,
    is_websocket_upgrade,
    upgrade_of,
)
from dws.web.server.headers import Headers
from dws.web.server.trusted_proxies import TrustedProxies, says_https
from patterns.address import bracketed

_VIA: Final = ("via", "1.1 dws")


class AppRoute(Struct, frozen=True, gc=False):
    """The app or proxy that handles a URL path, and the path split at its prefix."""

    app: Backend
    root: str
    """The app's prefix in the client's URL, without the trailing slash."""
    path: str
    """The rest of the URL path."""
    raw_path: str = ""
    """The encoded path that the app gets in place of the one that the client requested, or ""."""
    query: str = ""
    """The query string that replaces the client's, if a rule has one."""
    header_rules: HeaderRules | None = None
    is_private: bool = False
    """True if dws has required a password or a token for the request."""
    vouched: HeaderChanges | None = None
    """The headers that only a login service may set, with their values for this one request."""
    request_headers: HeaderChanges | None = None
    """What a domain's rules do to the other headers of this one request."""

    def target(self, request: Exchange) -> str:
        """Return the percent-encoded path and query to send to an upstream."""
        query = self.query or request.query_string
        return (self.raw_path or request.raw_path) + (f"?{query}" if query or request.has_empty_query else "")

    def response_headers(self, status: int, headers: Headers) -> Headers:
        """Return the response headers of an app or an upstream after the site's rules."""
        if self.header_rules is not None:
            headers = self.header_rules.apply(status, headers)
        # The server does not know of dws's password, and may allow shared caches to store its response.
        return private_headers(headers) if self.is_private else headers


def forwarded_request(
    request: Exchange, root: str, path: str, own_origins: frozenset[str], proxies: TrustedProxies | None,
    hides_credentials: bool = False, vouched: HeaderChanges | None = None,
) -> Request:  # fmt: skip
    """Return a request with the client's address and scheme, and without its target, spelling and body.

    Args:
        root: The prefix of the app or the proxy in the client's URL.
        path: The rest of the URL path.
        own_origins: This process's public origins. They reveal that a reverse proxy has terminated HTTPS.
        proxies: The reverse proxies that may report the client's address and scheme.
        hides_credentials: True if the Authorization header is meant for dws.
        vouched: The headers to set or remove last, so that the client cannot undo it with `Connection`.
    """
    host = connection = ""
    size = 0
    kept = []
    dropped = _not_forwarded(tuple(request.headers))
    if hides_credentials:
        dropped |= {"authorization"}
    for field in request.headers.items():
        name = field[0]
        if name not in dropped:
            kept.append(field)
            if name == "host":
                host = field[1]
            elif name == "content-length" and not size:
                size = int(field[1])
        elif name == "connection":
            connection = f"{connection},{field[1]}" if connection else field[1]
        elif name == "transfer-encoding":
            size = -1
    if connection and connection not in PLAIN_OPTIONS:
        kept = end_to_end(kept, connection)
    if request.known.if_none_match or request.known.if_match:
        kept = [(name, _own_etags(it) if name in ("if-none-match", "if-match") else it) for name, it in kept]
    if vouched:
        kept = changed_headers(kept, vouched)
    scheme = request.scheme
    if proxies and (proto := request.known.x_forwarded_proto) and proxies.trusts(request.connection.host):
        scheme = "https" if says_https(proto) else "http"
    elif own_origins and scheme == "http" and f"https://{host}" in own_origins:
        scheme = "https"
    client = _client_behind(proxies, request) if proxies else request.client
    host_part = f';host="{host}"' if host and '"' not in host and "\\" not in host else ""
    kept += (_VIA, ("forwarded", f'for="{client}"{host_part};proto={scheme}'))
    return Request(request.method, scheme, host, client, root, path, kept, size, vouched=vouched or ())


def app_request(
    request: Exchange, route: AppRoute, own_origins: frozenset[str], proxies: TrustedProxies | None = None,
    hides_credentials: bool = False,
) -> AppRequest:  # fmt: skip
    """Return the message for a request that has been authorized under all readings of its path.

    The router sets its request ID later.
    """
    changes = {**(route.request_headers or {}), **(route.vouched or {})}
    it = forwarded_request(request, route.root, route.path, own_origins, proxies, hides_credentials, changes)
    query = route.query or request.query_string
    message = AppRequest(
        0, it.method, it.scheme, it.host, it.client, it.root, it.path, query, it.headers, it.size
    )
    # /private/../open was authorized as /open, so an app that routes by the raw path must not see it.
    message.raw_path = route.raw_path or ("" if "/../" in f"{request.path}/" else request.raw_path)
    if route.app.may_be_proxy:
        message.target, message.is_screened = route.target(request), True
        message.vouched = {name: value for name, value in changes.items() if FORGEABLE.fullmatch(name)}
    # An app process could not tell a body from the first bytes of the new protocol.
    if request.known.upgrade and not it.size:
        message.upgrade = upgrade_of(request) if route.app.may_be_proxy else ""
        message.websocket = bool(message.upgrade) or is_websocket_upgrade(request)
    return message


# Each kind of client sends the same names in the same order. The cache is small, because keys can be large.
@lru_cache(32)
def _not_forwarded(sent: tuple[str, ...]) -> frozenset[str]:
    """Return the hop-by-hop names, and those that could pass for a trusted or another sent header."""
    taken = {*sent, *HOP_BY_HOP, "content-length"}
    aliases = (it for it in sent if folded(it) != it and (folded(it) in taken or FORGEABLE.fullmatch(it)))
    return HOP_BY_HOP.union(aliases)


def _client_behind(proxies: TrustedProxies, request: Exchange) -> str:
    """Return the original client's `address:port`. The port is 0 if it came through a reverse proxy."""
    client = request.client
    peer = client.rpartition(":")[0]
    host = bracketed(proxies.visitor(peer, request.headers))
    return client if host == peer else f"{host}:0"


def _own_etags(condition: str) -> str:
    for suffix in ETAG_SUFFIXES.values():
        condition = condition.replace(suffix, '"')
    return condition


def is_retryable(request: AppRequest) -> bool:
    """Return True if the request has a safe method and no body, so it can be retried."""
    return not request.size and request.method in SAFE_METHODS
