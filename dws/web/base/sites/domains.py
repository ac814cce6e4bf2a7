"""The folders that domains publish, and the response of a domain that redirects to another URL."""

from collections.abc import Mapping
from functools import lru_cache

from dws.access.visibility import visibility
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import Domain
from dws.web.server.exchange import Exchange
from dws.web.server.headers import ANY_ORIGIN


def is_published(config: ClusterConfig, site: str) -> bool:
    """Return True if a domain serves exactly this prefix, and the `private` setting does not close it."""
    host = hosts_by_prefix(config).get(site)
    return host is not None and visibility(config, site, host).is_open


@lru_cache(1)
def hosts_by_prefix(config: ClusterConfig) -> Mapping[str, str]:
    """Return one host name for each prefix that has a domain."""
    return {domain.prefix: domain.host for domain in config.domains.values() if domain.prefix}


def redirect_domain(request: Exchange, domain: Domain) -> None:
    """Send the client to the same path and query below the domain's target."""
    # Browsers would cache a permanent redirect forever, although the domain can be removed.
    headers = [
        ("location", domain.redirect_to + request.path_and_query),
        ("cache-control", "no-cache"),
        ANY_ORIGIN,
    ]
    request.response_empty(301 if request.method in ("GET", "HEAD") else 308, headers)
