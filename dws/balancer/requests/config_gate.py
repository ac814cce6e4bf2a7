"""Refuses writes to the configuration that are accidental, or that the cluster cannot honour yet.

A deliberate change adds an audit entry in the same batch. A program that copies pages does not, so it may
only add the records that are missing. The roster of hosts, the records of backups and the state of alerts,
which the cluster updates by itself, can be changed by conditional writes instead.

No write erases fields that its client does not know; see `dws.tenancy.rewriting`.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator

from msgspec.structs import replace

from dws.balancer.members.server import Server
from dws.balancer.metadata.catalog import Catalog
from dws.errors import OverBound, Refused
from dws.protocol.extras import is_extra, pack_extra, unpack_extra
from dws.protocol.limits import (
    BUCKET_NAMES_MAX,
    CONFIG_LEVEL,
    CONFIG_MAX_PAGES,
    FOLDER_PASSWORDS_MAX,
)
from dws.protocol.messages import (
    ABSENT,
    ANY,
    DEAD,
    BalancerStatus,
    Error,
    FrontEndStatus,
    PutPage,
    Reserve,
)
from dws.protocol.names import AUDIT_PREFIX
from dws.protocol.namespace import SYSTEM, Kind, kind_of
from dws.tenancy.config import top_folder
from dws.tenancy.records import (
    Bucket,
    bucket_in,
    bucket_named_by,
    password_in,
)
from dws.tenancy.records.old_nodes import CONFIGURATION, Feature, NodeVersions
from dws.tenancy.records.registry import features_needed, record_kind, unstored_page
from dws.tenancy.rewriting import admitted


def admit_config(
    request: Reserve,
    catalog: Catalog,
    servers: Iterable[Server],
    balancers: Callable[[], Iterable[BalancerStatus]],
    front_ends: Callable[[], Iterable[FrontEndStatus]] = tuple,
) -> Reserve | Error:
    """Return the request to carry out, or an error if it would damage a record or a node is too old for it.

    Existing records can always be changed, so that an old node never prevents a revocation.
    """
    pages = [page for page in request.pages if kind_of(page.name) in SYSTEM]
    if not pages:
        return request
    records = [page for page in pages if kind_of(page.name) is Kind.CONFIG]
    if error := _damage_error(request, records, catalog):
        return error
    try:
        request = replace(request, pages=[_with_unknown_fields(page, catalog) for page in request.pages])
    except (Refused, OverBound) as refusal:
        return Error.of(refusal)
    if error := _limit_error(records, catalog):
        return error
    running = _running(servers)
    features = [feature for page in records for feature in _features_of(page, catalog)]
    if not records or any(page.name not in catalog.current for page in records):
        features.append(CONFIGURATION)
    if too_old := node_versions(running, balancers(), front_ends()).refusal(features):
        return Error.of(too_old)
    return replace(request, avoid=[*request.avoid, *(it.number for it in running if it.level < CONFIG_LEVEL)])


def node_versions(
    servers: Iterable[Server], balancers: Iterable[BalancerStatus], front_ends: Iterable[FrontEndStatus]
) -> NodeVersions:
    """Return the versions of the nodes that the version gate checks."""
    return NodeVersions(
        [(it.name, it.dws_version) for it in _running(servers)],
        [(it.name, it.dws_version) for it in balancers],
        list(front_ends),
    )


def _running(servers: Iterable[Server]) -> list[Server]:
    return [it for it in servers if it.incarnation and it.liveness != DEAD]


def _features_of(page: PutPage, catalog: Catalog) -> list[Feature]:
    stored = catalog.pages.get(page.name)
    written = unstored_page(page.name, page.packed_extra if is_extra(page.packed_extra) else b"")
    return features_needed(stored.record(page.name) if stored else None, written)


def _limit_error(records: list[PutPage], catalog: Catalog) -> Error | None:
    """Return an error if the cluster has no room for those of `records` that are not in use yet."""
    config, buckets = catalog.tenants.config, catalog.tenants.buckets
    new = sum(page.name not in config.in_use for page in records)
    if new and config.count() + new > CONFIG_MAX_PAGES:
        text = f"too many buckets, access keys, domains and certificates (limit: {CONFIG_MAX_PAGES:,})"
        advice = "revoke or remove some"
        if config.excess_removals:
            advice += f". {config.excess_removals:,} removed ones count until all web servers are up"
        return Error(OverBound.code, f"{text}; {advice}")
    new = sum(bucket.name not in buckets for bucket in _buckets_in(records))
    if new and len(buckets) + new > BUCKET_NAMES_MAX:
        text = f"too many bucket names, counting removed buckets (limit: {BUCKET_NAMES_MAX:,})"
        return Error(OverBound.code, f"{text}; use the name of a removed bucket")
    # Customers can set passwords, and one of them must not use up the cluster's records.
    unknown = (page.name for page in records if page.name not in config.passwords)
    added = [password for name in unknown if (password := password_in(name, {}))]
    counts = Counter(top_folder(it.prefix) for it in (*added, *config.passwords.values())) if added else {}
    if any(counts[top_folder(it.prefix)] > FOLDER_PASSWORDS_MAX for it in added):
        text = f"too many passwords in one bucket, counting removed ones (limit: {FOLDER_PASSWORDS_MAX:,})"
        return Error(OverBound.code, f"{text}; use the prefix and user name of a removed one")
    return None


def _damage_error(request: Reserve, records: list[PutPage], catalog: Catalog) -> Error | None:
    """Return an error if the request would change an audit entry or one of `records` by accident."""
    entries = [page for page in request.pages if page.name.startswith(AUDIT_PREFIX)]
    if any(_replaces_entry(page, catalog) for page in entries):
        return Error(Refused.code, "an entry of the audit log cannot be replaced")
    for page in records:
        is_deliberate = entries or (record_kind(page.name).is_automatic and page.condition != ANY)
        if page.expires or request.keep_s or not (is_deliberate or _is_harmless_copy(page, catalog)):
            text = f"{page.name} is part of the cluster's configuration, which an ordinary put cannot change"
            return Error(Refused.code, f"{text}; leave out /_dws/, or use `dws backup` and `dws restore`")
    return None


def _replaces_entry(page: PutPage, catalog: Catalog) -> bool:
    """Return True if a page would replace an audit entry, unless it repeats one that has no copy left."""
    if page.condition == ABSENT or (stored := catalog.pages.get(page.name)) is None:
        return False
    return bool(stored.holders) or page.expires != stored.expires or not _is_harmless_copy(page, catalog)


def _with_unknown_fields(page: PutPage, catalog: Catalog) -> PutPage:
    """Return a page with the stored fields that its writer does not know. Raises Refused or OverBound."""
    stored = catalog.pages.get(page.name) if kind_of(page.name) is Kind.CONFIG else None
    # With another version, the write fails its condition, or it repeats a request that is committed already.
    if stored is None or page.condition not in (ANY, stored.version):
        return page
    written = _extra_in(page)
    try:
        extra = admitted(page.name, unpack_extra(stored.packed_extra), written)
    except RecursionError:
        raise Refused(f"the JSON in the metadata of {page.name:.300} is nested too deeply") from None
    return page if extra == written else replace(page, packed_extra=pack_extra(extra))


def _is_harmless_copy(page: PutPage, catalog: Catalog) -> bool:
    """Return True if a page repeats a stored record, or adds one with its settings, which are metadata."""
    if (stored := catalog.pages.get(page.name)) is None:
        return bool(page.packed_extra)
    return (page.digest, page.packed_extra) == (stored.digest, stored.packed_extra)


def _buckets_in(records: list[PutPage]) -> Iterator[Bucket]:
    for page in records:
        if (name := bucket_named_by(page.name)) is not None:
            yield bucket_in(name, _extra_in(page))


def _extra_in(page: PutPage) -> dict[str, str]:
    return unpack_extra(page.packed_extra) if is_extra(page.packed_extra) else {}
