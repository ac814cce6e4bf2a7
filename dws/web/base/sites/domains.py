"""The folders that domains publish."""

from collections.abc import Mapping
from functools import lru_cache

from dws.access.visibility import visibility
from dws.tenancy.config import ClusterConfig


def is_published(config: ClusterConfig, site: str) -> bool:
    """Return True if a domain serves exactly this prefix, and the `private` setting does not close it."""
    host = hosts_by_prefix(config).get(site)
    return host is not None and visibility(config, site, host).is_open


@lru_cache(1)
def hosts_by_prefix(config: ClusterConfig) -> Mapping[str, str]:
    """Return one host name for each prefix that has a domain."""
    return {domain.prefix: domain.host for domain in config.domains.values() if domain.prefix}
