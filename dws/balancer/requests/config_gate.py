"""Refuses to store buckets, access keys and domains while the cluster cannot honour them."""

from collections.abc import Callable, Iterable
from typing import Final

from msgspec.structs import replace

from dws.balancer.members.server import Server
from dws.balancer.metadata.catalog import Catalog
from dws.errors import OverBound, Refused
from dws.limits import CONFIG_LEVEL, CONFIG_MAX_PAGES
from dws.messages import DEAD, FOLLOWING, BalancerStatus, Error, Reserve
from dws.names import CONFIG_PREFIX, TENANCY_PREFIXES

_NAMES_SHOWN: Final = 20


def admit_config(
    request: Reserve,
    catalog: Catalog,
    servers: Iterable[Server],
    balancers: Callable[[], Iterable[BalancerStatus]],
) -> Reserve | Error:
    """Return the request to carry out, or an error if it needs a feature that a running node lacks.

    Existing records can always be changed, so that an old node never prevents a revocation.
    """
    names = [page.name for page in request.pages if page.name.startswith(TENANCY_PREFIXES)]
    if not names:
        return request
    records = [name for name in names if name.startswith(CONFIG_PREFIX)]
    new = sum(name not in catalog.packed for name in records)
    old_servers = [it for it in servers if it.incarnation and it.liveness != DEAD and it.level < CONFIG_LEVEL]
    if records and not new:
        return replace(request, avoid=[*request.avoid, *(it.number for it in old_servers)])
    old = [it.name for it in old_servers]
    old += [it.name for it in balancers() if it.state == FOLLOWING and not it.dws_version]
    if old:
        text = "buckets, access keys and domains need dws 0.2.0 or later on every node"
        return Error(Refused.code, f"{text}; first upgrade {', '.join(old[:_NAMES_SHOWN])}")
    if new and catalog.tenants.config_pages + new > CONFIG_MAX_PAGES:
        text = f"too many buckets, access keys, domains and certificates (limit: {CONFIG_MAX_PAGES:,})"
        return Error(OverBound.code, text)
    return request
