"""The route to an app or a proxy, and the changes that it makes to a request and to its response."""

from typing import NamedTuple

from dws.protocol.messages import AppRequest
from dws.routing.table import Backend
from dws.web.proxy.header_rules import HeaderRules, ruled_headers
from dws.web.proxy.translate import app_request
from dws.web.server.exchange import Exchange
from dws.web.server.forwarding import upgrade_of
from dws.web.server.headers import Headers
from dws.web.server.trusted_proxies import TrustedProxies


class AppRoute(NamedTuple):
    """The app that handles a URL path, and the path split at the app's prefix."""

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

    def request(
        self, exchange: Exchange, own_origins: frozenset[str], proxies: TrustedProxies | None,
        hides_token: bool,
    ) -> AppRequest:  # fmt: skip
        """Return the message for a request that has been authorized under all readings of its path."""
        message = app_request(exchange, self.root, self.path, own_origins, proxies)
        if hides_token:
            message.headers = [it for it in message.headers if it[0] != "authorization"]
        if self.raw_path:
            message.raw_path = self.raw_path
        if self.query:
            message.query = self.query
        if self.app.may_be_proxy:
            query = f"?{message.query}" if message.query or exchange.has_empty_query else ""
            message.target = (self.raw_path or exchange.raw_path) + query
            message.is_screened = True
            # An app process could not tell a body from the first bytes of the new protocol.
            if exchange.known.upgrade and not message.size:
                message.upgrade = upgrade_of(exchange)
                message.websocket = bool(message.upgrade)
        return message

    def response_headers(self, status: int, headers: Headers) -> Headers:
        """Return an app's response headers, with names in lower case, after the site's rules."""
        return ruled_headers(status, headers, self.header_rules, self.is_private)
