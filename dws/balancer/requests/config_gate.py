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
    HISTORY_LEVEL,
    PASSWORDS_LEVEL,
    PREVIEW_HOSTS_LEVEL,
    SELECTIVE_RULES_LEVEL,
)
from dws.protocol.messages import (
    ABSENT,
    ANY,
    DEAD,
    FOLLOWING,
    BalancerStatus,
    Error,
    FrontEndStatus,
    PutPage,
    Reserve,
)
from dws.protocol.names import ALERT_STATE_PAGE, AUDIT_PREFIX, BACKUP_PREFIX, ROSTER_PAGE
from dws.protocol.namespace import SYSTEM, Kind, kind_of
from dws.tenancy.config import top_folder
from dws.tenancy.history import history_of
from dws.tenancy.lifecycle import applies_selective_rules, selective_rules_refusal
from dws.tenancy.old_nodes import upgrade_refusal
from dws.tenancy.passwords import knows_passwords, passwords_refusal
from dws.tenancy.preview_hosts import knows_preview_hosts, preview_domain_refusal
from dws.tenancy.records import (
    PASSWORDS,
    Bucket,
    LifecycleRule,
    bucket_in,
    bucket_named_by,
    domain_in,
    password_in,
)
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
    running = [it for it in servers if it.incarnation and it.liveness != DEAD]
    if any(it.selective_rules - _selective_rules(it.name, catalog) for it in _buckets_in(records)):
        old = [it.name for it in running if it.level < SELECTIVE_RULES_LEVEL]
        old += [it.name for it in balancers() if not applies_selective_rules(it.dws_version)]
        if old:
            return Error.of(selective_rules_refusal(old))
    domains = filter(None, (domain_in(page.name, _extra_in(page)) for page in records))
    if any(it.is_for_previews and not it.removed_at for it in domains):
        old = [it.name for it in running if it.level < PREVIEW_HOSTS_LEVEL]
        old += [it.name for it in balancers() if not knows_preview_hosts(it.dws_version)]
        if old:
            return Error.of(preview_domain_refusal(old))
    if any(it.name.startswith(PASSWORDS) and it.name not in catalog.tenants.config.in_use for it in records):
        old = [it.name for it in running if it.level < PASSWORDS_LEVEL]
        old += [it.name for it in balancers() if not knows_passwords(it.dws_version)]
        old += [it.name for it in front_ends() if not (it.is_down or knows_passwords(it.dws_version))]
        if old:
            return Error.of(passwords_refusal(old))
    untracked = {it.name: it for it in _buckets_in(records) if it.name not in catalog.tenants.tracked}
    if any(history_of(untracked, name).is_tracked for name in untracked):
        old = [it.name for it in running if it.level < HISTORY_LEVEL]
        # An older standby would ignore history, and delete all kept versions if it ever became the leader.
        old += [it.name for it in balancers() if not it.dws_version]
        if old:
            return _upgrade_first("buckets with history, versioning or lifecycle rules", old)
    old_servers = [it for it in running if it.level < CONFIG_LEVEL]
    if records and all(page.name in catalog.current for page in records):
        return replace(request, avoid=[*request.avoid, *(it.number for it in old_servers)])
    old = [it.name for it in old_servers]
    old += [it.name for it in balancers() if it.state == FOLLOWING and not it.dws_version]
    if old:
        return _upgrade_first("buckets, access keys and domains", old)
    return request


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
        is_automatic = page.name in (ROSTER_PAGE, ALERT_STATE_PAGE) or page.name.startswith(BACKUP_PREFIX)
        is_deliberate = entries or (is_automatic and page.condition != ANY)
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


def _selective_rules(name: str, catalog: Catalog) -> set[LifecycleRule]:
    """Return the selective lifecycle rules that a bucket has now."""
    return catalog.tenants.buckets.get(name, Bucket(name)).selective_rules


def _upgrade_first(features: str, nodes: list[str]) -> Error:
    return Error.of(upgrade_refusal(f"{features} need dws 0.2.0", nodes))
