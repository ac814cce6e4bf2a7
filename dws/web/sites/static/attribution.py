"""Finding the site that a request counts towards in statistics and in the access log.

A site is named by its prefix with a trailing slash, such as `/shop/`. The empty string means no site.
"""

from dws.access.basic_auth import states_above
from dws.access.principal import deployable_sites
from dws.protocol.names import site_of
from dws.routing.table import RouteTable
from dws.tenancy.config import ClusterConfig
from dws.tenancy.validation import unicode_host
from dws.web.base.sites.domains import hosts_by_prefix
from dws.web.proxy.translate import AppRoute
from dws.web.sites.static.routes import PageTarget, Route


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
