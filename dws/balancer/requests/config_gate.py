"""Refuses writes to the configuration that are accidental, or that exceed its limits.

A deliberate change adds an audit entry in the same batch. A program that copies pages does not, so it may
only add the records that are missing. The roster of hosts, the records of backups and the state of alerts,
which the cluster updates by itself, can be changed by conditional writes instead.
"""

from collections import Counter
from collections.abc import Iterator

from dws.catalog.catalog import Catalog
from dws.errors import ErrorReason, OverBound, Refused
from dws.primitives.versions import old_peer_refusal
from dws.protocol.extras import is_extra, unpack_extra
from dws.protocol.limits import (
    BUCKET_NAMES_MAX,
    CONFIG_MAX_PAGES,
    FOLDER_PASSWORDS_MAX,
)
from dws.protocol.messages import (
    ABSENT,
    ANY,
    Error,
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
from dws.tenancy.records.domains import DOMAIN_KIND, DROPS_RULES
from dws.tenancy.records.registry import record_kind
from dws.tenancy.rewriting import skips_rule


def config_refusal(request: Reserve, catalog: Catalog) -> Error | None:
    """Return an error if a request would damage a record or an audit entry, or exceed a limit."""
    pages = [page for page in request.pages if kind_of(page.name) in SYSTEM]
    if not pages:
        return None
    records = [page for page in pages if kind_of(page.name) is Kind.CONFIG]
    if error := _damage_error(request, records, catalog):
        return error
    peer, reason = "this client or its gateway", ErrorReason.OLD_CLIENT
    feature = "a domain with rules or aliases" if any(_drops_rules(it, catalog) for it in records) else ""
    is_old = feature or any(_may_drop_fields(page, catalog) for page in records)
    if is_old and (refusal := old_peer_refusal(peer, "", reason, feature=feature)):
        return Error.of(refusal)
    return _limit_error(records, catalog)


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


def _may_drop_fields(page: PutPage, catalog: Catalog) -> bool:
    """Return True if a page changes a record, and its writer does not keep the fields that it cannot read."""
    stored = catalog.pages.get(page.name)
    # With another version, the write fails its condition, or it repeats a request that is committed already.
    if stored is None or page.condition not in (ANY, stored.version):
        return False
    return page.packed_extra != stored.packed_extra and skips_rule(page.name, _extra_in(page))


def _drops_rules(page: PutPage, catalog: Catalog) -> bool:
    """Return True if a client of 0.7.0 moves or removes a domain, and so loses what it cannot read."""
    stored = catalog.tenants.config.domains.get(page.name)
    if not (stored and stored.needs_0_8 and page.condition in (ANY, catalog.pages[page.name].version)):
        return False
    written = DOMAIN_KIND.document_in(page.name, extra := _extra_in(page))
    return not (DROPS_RULES in extra or (written and written.needs_0_8))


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
