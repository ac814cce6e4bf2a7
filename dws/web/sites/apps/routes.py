"""The route to an app or a proxy, and the changes that it makes to a request and to its response."""

from typing import NamedTuple, Protocol

from dws.access.url_readings import other_readings
from dws.protocol.messages import AppRequest
from dws.tenancy.config import ClusterConfig
from dws.tenancy.preview_hosts import parse_preview_host
from dws.tenancy.records import Proxy
from dws.web.proxy.header_rules import HeaderRules, ruled_headers
from dws.web.proxy.translate import app_request
from dws.web.server.exchange import Exchange
from dws.web.server.forwarding import upgrade_of
from dws.web.server.headers import Headers, HttpError, url_path
from dws.web.server.trusted_proxies import TrustedProxies


class Mounted(Protocol):
    """An app or a proxy at a prefix of page names, such as `/shop/api/`."""

    @property
    def prefix(self) -> str: ...
    @property
    def may_be_proxy(self) -> bool: ...


class MountedProxy(NamedTuple):
    """A proxy of `dws proxy add`, below the folder of its domain."""

    prefix: str
    record: Proxy
    may_be_proxy: bool = True


class AppRoute(NamedTuple):
    """The app that handles a URL path, and the path split at the app's prefix."""

    app: Mounted
    root: str
    """The app's prefix in the client's URL, without the trailing slash."""
    path: str
    """The rest of the URL path."""
    is_rewritten: bool = False
    """True if the app must get this path in place of the one that the client requested."""
    query: str = ""
    """The query string that replaces the client's, if a rule has one."""
    header_rules: HeaderRules | None = None
    is_private: bool = False
    """True if dws has required a password or a token for the request."""

    def with_readings(self, exchange: Exchange) -> tuple["AppRoute", set[str]]:
        """Return the route to a proxy, and the other paths that its upstream could take the request for.

        Only the prefix is published. If a reading leaves it, the upstream gets the normalized path, and if
        even that can leave it, this raises HttpError.
        """
        if not self.is_rewritten:
            readings = other_readings(exchange.raw_path, exchange.path)
            if readings is not None and self._covers(readings):
                return self, readings
        path = self.root + self.path
        readings = other_readings(url_path(path), path)
        if readings is None or not self._covers(readings):
            raise HttpError(400, "the path is ambiguous; remove its `..` segments")
        return self._replace(is_rewritten=True), readings

    def _covers(self, paths: set[str]) -> bool:
        return not paths or all(f"{it}/".startswith(f"{self.root}/") for it in paths)

    def request(
        self, exchange: Exchange, own_origins: frozenset[str], proxies: TrustedProxies | None,
        hides_token: bool,
    ) -> AppRequest:  # fmt: skip
        """Return the message for a request that has been authorized under all readings of its path."""
        message = app_request(exchange, self.root, self.path, own_origins, proxies)
        if hides_token:
            message.headers = [it for it in message.headers if it[0] != "authorization"]
        if self.is_rewritten:
            message.raw_path = url_path(self.root + self.path)
        if self.query:
            message.query = self.query
        if self.app.may_be_proxy:
            query = f"?{message.query}" if message.query or exchange.has_empty_query else ""
            message.target = (message.raw_path if self.is_rewritten else exchange.raw_path) + query
            message.is_screened = True
            # An app process could not tell a body from the first bytes of the new protocol.
            if exchange.known.upgrade and not message.size:
                message.upgrade = upgrade_of(exchange)
                message.websocket = bool(message.upgrade)
        return message

    def response_headers(self, status: int, headers: Headers) -> Headers:
        """Return an app's response headers, with names in lower case, after the site's rules."""
        return ruled_headers(status, headers, self.header_rules, self.is_private)


def proxy_route(config: ClusterConfig, root: str, host: str, path: str) -> AppRoute | None:
    """Return the route to the proxy of a domain whose path is the longest match for `path`, or None."""
    if not (config.proxies and host and (domain := config.domain_of(host))):
        return None
    if domain.is_for_previews and (preview := parse_preview_host(config, host)):
        # All releases of a site share its backends.
        domain = preview.domain or domain
    directory = f"{path}/"
    for proxy in config.proxies.get(domain.host, ()):
        if directory.startswith(f"{proxy.path}/"):
            return AppRoute(MountedProxy(f"{root}{proxy.path}/", proxy), proxy.path, path[len(proxy.path) :])
    return None
