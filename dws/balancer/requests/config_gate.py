"""Refuses to store buckets, access keys and domains while the cluster cannot honour them."""

from collections.abc import Callable, Iterable
from typing import Final

from msgspec.structs import replace

from dws.balancer.members.server import Server
from dws.balancer.metadata.catalog import Catalog
from dws.errors import OverBound, Refused
from dws.protocol.extras import is_extra, unpack_extra
from dws.protocol.limits import CONFIG_LEVEL, CONFIG_MAX_PAGES, HISTORY_LEVEL
from dws.protocol.messages import DEAD, FOLLOWING, BalancerStatus, Error, PutPage, Reserve
from dws.protocol.names import CONFIG_PREFIX, TENANCY_PREFIXES
from dws.tenancy.history import history_of
from dws.tenancy.records import bucket_in, bucket_named_by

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
    running = [it for it in servers if it.incarnation and it.liveness != DEAD]
    if any(_starts_history(page, catalog) for page in request.pages):
        old = [it.name for it in running if it.level < HISTORY_LEVEL]
        # An older standby would ignore history, and delete all kept versions if it ever became the leader.
        old += [it.name for it in balancers() if not it.dws_version]
        if old:
            return _upgrade_first("buckets with history, versioning or lifecycle rules", old)
    old_servers = [it for it in running if it.level < CONFIG_LEVEL]
    if records and not new:
        return replace(request, avoid=[*request.avoid, *(it.number for it in old_servers)])
    old = [it.name for it in old_servers]
    old += [it.name for it in balancers() if it.state == FOLLOWING and not it.dws_version]
    if old:
        return _upgrade_first("buckets, access keys and domains", old)
    if new and catalog.tenants.config_pages + new > CONFIG_MAX_PAGES:
        text = f"too many buckets, access keys, domains and certificates (limit: {CONFIG_MAX_PAGES:,})"
        return Error(OverBound.code, text)
    return request


def _starts_history(page: PutPage, catalog: Catalog) -> bool:
    """Return True if a page holds bucket settings that use history, unlike the bucket's current ones."""
    name = bucket_named_by(page.name)
    if name is None or name in catalog.tenants.tracked or not is_extra(page.packed_extra):
        return False
    return history_of({name: bucket_in(name, unpack_extra(page.packed_extra))}, name).is_tracked


def _upgrade_first(features: str, nodes: list[str]) -> Error:
    text = f"{features} need dws 0.2.0 or later on every node"
    return Error(Refused.code, f"{text}; first upgrade {', '.join(nodes[:_NAMES_SHOWN])}")
