"""Refuses to store buckets, access keys and domains while the cluster cannot honour them."""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from dws.balancer.members.server import Server
from dws.balancer.metadata.catalog import Catalog
from dws.errors import OverBound, Refused
from dws.limits import CONFIG_LEVEL, CONFIG_MAX_PAGES
from dws.messages import DEAD, FOLLOWING, BalancerStatus, Error, PutPage
from dws.names import CONFIG_PREFIX, TENANCY_PREFIXES

_NAMES_SHOWN: Final = 20


def config_refusal(
    pages: Sequence[PutPage], catalog: Catalog, servers: Iterable[Server],
    balancers: Callable[[], Iterable[BalancerStatus]],
) -> Error | None:  # fmt: skip
    """Return an error if these pages need a feature that a running node lacks, or would be too many."""
    names = [page.name for page in pages if page.name.startswith(TENANCY_PREFIXES)]
    if not names:
        return None
    old = [it.name for it in servers if it.incarnation and it.liveness != DEAD and it.level < CONFIG_LEVEL]
    old += [it.name for it in balancers() if it.state == FOLLOWING and not it.dws_version]
    if old:
        text = "buckets, access keys and domains need dws 0.2.0 or later on every node"
        return Error(Refused.code, f"{text}; first upgrade {', '.join(old[:_NAMES_SHOWN])}")
    new = sum(name.startswith(CONFIG_PREFIX) and name not in catalog.packed for name in names)
    if new and catalog.tenants.config_pages + new > CONFIG_MAX_PAGES:
        return Error(
            OverBound.code, f"too many buckets, access keys and domains (limit: {CONFIG_MAX_PAGES:,})"
        )
    return None
