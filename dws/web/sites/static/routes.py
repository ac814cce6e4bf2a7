"""The cached results of resolving a URL: routes, targets, variants, and the site that a request counts for.

A site is named by its prefix with a trailing slash, such as `/shop/`. The empty string means no site.
"""

from collections.abc import Sequence
from math import inf
from sys import getsizeof
from typing import Final

from msgspec import Struct

from dws.access.basic_auth import AuthFiles, states_above
from dws.access.password_settings import Protection
from dws.access.principal import deployable_sites
from dws.access.site_rules import Rules
from dws.access.visibility import hosts_by_prefix
from dws.client.lookup import LocatedPage, Lookup
from dws.protocol.names import site_of
from dws.routing.guards import Guard, Token
from dws.routing.matcher import Visit
from dws.routing.table import RouteTable
from dws.tenancy.config import ClusterConfig
from dws.tenancy.validation import unicode_host
from dws.web.base.content.conditional import ConditionResult, Representation
from dws.web.base.content.release_affinity import NEW_VISITOR, Visitor, is_previewing
from dws.web.base.sites.site_view import ReleasedFile
from dws.web.proxy.header_rules import REMEMBERED_BYTES, DomainHeaders
from dws.web.proxy.translate import AppRoute
from dws.web.server.headers import Headers, ResponseHead

#: The approximate memory of the Python objects of a route, of a located page, and of a header or cookie.
_ROUTE_BYTES: Final = 700
_PAGE_BYTES: Final = 700
_FIELD_BYTES: Final = 200
#: The expiry time of a route that depends on more than its lookups, and so cannot be reused.
UNCACHEABLE: Final = 0.0


class RouteKey(Visit, frozen=True, gc=False):
    """Everything about a request that its route depends on. The resolver sees nothing else of the request.

    `query` is "" unless the route is known to depend on it. `root` and `host` are those of the route table,
    and the generations change whenever the apps or the configuration that it was compiled from do.
    """

    root: str = ""
    host: str = ""
    visitor: Visitor = NEW_VISITOR
    apps_generation: int = 0
    config_generation: int = 0

    @property
    def is_previewing(self) -> bool:
        return is_previewing(self.visitor)


class Reply(Struct, frozen=True, gc=False):
    """A response that needs no stored page, such as a redirect, a folder listing or a built-in error page.

    An error has a `reason` for the logs. A built-in page has its serialized `head`.
    """

    status: int
    headers: Headers
    body: bytes = b""
    reason: str = ""
    head: ResponseHead | None = None


class Variant(Struct, gc=False):
    """One way to send a page: as stored, compressed by dws, or from a precompressed file.

    Attributes:
        source: The stored page that supplies the bytes.
        compression: The encoding that dws applies to those bytes, or "".
        representation: The validators and size that a request's conditions are evaluated against.
        site_headers: The headers that were stored with the page, or that the site's `_headers` file sets.
        removed_headers: The default headers that the site's `_headers` file removes.
        fits_in_memory: False if the body is so large that it is always streamed.
        heads: The serialized response heads by status. That of a 206 lacks the range and the length.
    """

    source: LocatedPage
    compression: str
    representation: Representation
    site_headers: Headers
    removed_headers: frozenset[str]
    fits_in_memory: bool
    heads: dict[int, ResponseHead] = {}


class PageTarget(Struct, gc=False):
    """A page version that answers a URL.

    Attributes:
        name: The page's name in URLs, which differs from `page.name` for a file of a release.
        status: The status to send on success, such as 404 when the page is a custom 404.html.
        is_substitute: True if the URL does not name this page, as with a rewrite or a 404.html.
        is_private: True if the response must not be shared with other clients.
        may_redirect: True if a gateway may send the client to a web server for this page.
        is_exact: True if the URL names one specific version of the page.
        variants: The variants selected so far, by the content encodings that the client accepts.
        site: The site that its requests count towards. See `Route.site`.
        visits: The requests served since the last report, with their `sent_bytes`. `demand` counts those that
            began at the first byte, so that a download in many ranges counts once for hot-page detection.
        rules_path: The path whose header rules apply, if the URL has it in another letter case.
        reason: Why `status` is not 200, for the logs.
    """

    page: LocatedPage
    name: str
    rules: Rules
    auth: AuthFiles
    released: ReleasedFile | None = None
    status: int = 200
    is_substitute: bool = False
    is_private: bool = False
    may_redirect: bool = False
    is_exact: bool = False
    variants: dict[tuple[str, ...], Variant] = {}
    site: str = ""
    visits: int = 0
    sent_bytes: int = 0
    demand: int = 0
    rules_path: str = ""
    reason: str = ""

    def status_for(self, result: ConditionResult) -> int:
        """Return the response's status, given the outcome of the request's conditions."""
        return self.status if result.status == 200 else result.status

    @property
    def counted_name(self) -> str:
        """The page's name in statistics. A protected file of a release keeps its hidden storage name."""
        return self.page.name if self.is_private else self.name


Target = Reply | PageTarget | AppRoute


class Route(Struct, gc=False):
    """What a URL leads to, who may see it, and how long that remains true.

    Attributes:
        target: The response, the page or the app. None if nothing accepts the request's method.
        guards: The checks that the request must pass.
        lookups: The lookups that the route was made from. They list every name that it depends on.
        expires_at: The Unix time after which the route is invalid even if no page has changed.
        is_private: True if the response is not meant for everyone: it is protected, or is a preview.
        uses_query: True if a request with another query string may get another route.
        site: The prefix of the site that the URL belongs to, with a trailing slash, or "" if there is none.
        is_missing: True if the response is a 404 because no file, rule or backend answers the URL.
        own_passwords: As in `Match`.
        headers: What the domain's rules do to the headers, if anything.
    """

    target: Target | None
    guards: tuple[Guard, ...] = ()
    lookups: list[Lookup] = []
    expires_at: float = inf
    is_private: bool = False
    uses_query: bool = False
    site: str = ""
    is_missing: bool = False
    own_passwords: Sequence[Protection] = ()
    headers: DomainHeaders | None = None


def route_bytes(key: RouteKey, route: Route) -> int:
    """Estimate the memory of a cached route, including its key, whose size clients control."""
    size_bytes = _ROUTE_BYTES + getsizeof(key.path) + len(key.raw_path) + len(key.host) + len(key.query)
    size_bytes += _FIELD_BYTES * len(key.visitor.cookies) + lookups_bytes(route.lookups)
    size_bytes += _ROUTE_BYTES + REMEMBERED_BYTES if route.headers else 0
    for guard in route.guards:
        size_bytes += _FIELD_BYTES + sum(
            map(getsizeof, guard.names if type(guard) is Token else [guard.source])
        )
    if type(route.target) is Reply:
        size_bytes += len(route.target.body) + _headers_bytes(route.target.headers)
    elif type(route.target) is PageTarget:
        size_bytes += len(route.target.page.record.packed_extra)
    elif type(route.target) is AppRoute:
        size_bytes += getsizeof(route.target.path) + len(route.target.raw_path) + len(route.target.query)
        if rules := route.target.header_rules:
            size_bytes += _ROUTE_BYTES + _FIELD_BYTES * len(rules.removed)
            size_bytes += _headers_bytes([*rules.defaults.items(), *rules.overrides.items()])
    return size_bytes


def lookups_bytes(lookups: list[Lookup]) -> int:
    """Estimate the memory of the lookups that a cached value keeps."""
    return sum([_PAGE_BYTES * len(it.pages) + sum(map(getsizeof, it.names)) for it in lookups])


def variant_bytes(variant: Variant) -> int:
    """Estimate the memory that a variant adds to its route, apart from the response heads."""
    return _PAGE_BYTES + _headers_bytes(variant.site_headers)


def _headers_bytes(headers: Headers) -> int:
    return sum([_FIELD_BYTES + len(name) + len(value) for name, value in headers]) if headers else 0


def site_of_host(table: RouteTable) -> str:
    """Return the site that a request's host name leads to."""
    is_redirect = table.domain is not None and table.domain.redirect_to
    return f"{table.root}/" if (table.root or table.host) and not is_redirect else ""


def assign_site(table: RouteTable, path: str, route: Route) -> None:
    """Set the site of a newly resolved route and of its page, so that no request has to work it out."""
    page = route.target if type(route.target) is PageTarget else None
    name, route.site = page.name if page else path, site_of_host(table)
    if not (table.root or table.host or type(route.target) is AppRoute):
        route.site = _released_site(name, route) or domain_site(name, table.config)
    if page:
        page.site = route.site


def _released_site(name: str, route: Route) -> str:
    """Return the innermost site with releases above a page. The route has looked up all their state pages."""
    for state in states_above(name):
        for lookup in route.lookups:
            if state in lookup.pages:
                return f"{site_of(state)}/"
    return ""


def domain_site(name: str, config: ClusterConfig) -> str:
    """Return the longest prefix above a page that has a domain. It is no deeper than a released site."""
    if prefixes := hosts_by_prefix(config):
        for state in states_above(name):
            if (prefix := f"{site_of(state)}/") in prefixes:
                return prefix
    return ""


def configured_site(name: str, config: ClusterConfig) -> str:
    """Return the site of a page without a lookup: a prefix with a domain, or else with a deploy grant."""
    above = (f"{site_of(state)}/" for state in states_above(name))
    return domain_site(name, config) or next(filter(deployable_sites(config).__contains__, above), "")


def visitor_url(name: str, config: ClusterConfig) -> str:
    """Return a file's address on its site's domain, such as `shop.example/a.html`, or "" without a domain."""
    site = domain_site(name, config)
    return f"{unicode_host(hosts_by_prefix(config)[site])}/{name.removeprefix(site)}" if site else ""
