"""The history that a rebuilt catalog starts with.

Web servers store versions, but neither their times nor their locks. A rebuild therefore keeps every older
version that a bucket with history still has, as if it had been replaced at the time of the rebuild. A
bucket's default retention starts again for all versions, in governance mode so that an admin can correct it.
"""

from collections.abc import Iterable, Iterator, Mapping

import msgspec
from msgspec.structs import replace

from dws.catalog.tenants import Settings
from dws.protocol.extras import pack_extra
from dws.protocol.limits import TIME_MAX
from dws.protocol.messages import GOVERNANCE, ObjectLock, Record, Revision
from dws.stores.interface import CatalogEntry, StoredRevision
from dws.tenancy.history import HistoryPolicy
from dws.tenancy.records import DOCUMENT, SELECTIVE, LifecycleRule, bucket_in, bucket_named_by


def rebuilt_record(record: Record, wall: float) -> Record:
    """Return a page's record. If it has the settings of a bucket with history, that history begins at `wall`.

    Otherwise an undo to an earlier time would find nothing to change, and report success. The lifecycle rules
    that depend on lost changes are disabled.
    """
    if (name := bucket_named_by(record.name)) is None:
        return record
    bucket = bucket_in(name, record.extra)
    rebuilt = replace(bucket.after_rebuild(), history_since=wall if bucket.history_since else 0.0)
    if rebuilt == bucket:
        return record
    return replace(record, packed_extra=pack_extra(_adjusted(record.extra, rebuilt.history_since)))


def _adjusted(extra: Mapping[str, str], history_since: float) -> dict[str, str]:
    """Edit the JSON of a bucket in place, because a rebuild can neither drop nor refuse unknown fields."""
    documents = {it: msgspec.json.decode(extra[it]) for it in (DOCUMENT, SELECTIVE) if it in extra}
    documents[DOCUMENT]["history_since"] = history_since
    for rule in (*documents[DOCUMENT].get("lifecycle", ()), *documents.get(SELECTIVE, {}).values()):
        if msgspec.convert(rule, LifecycleRule).is_misled_by_rebuild:
            rule["is_enabled"] = False
    return {**extra, **{entry: msgspec.json.encode(it).decode() for entry, it in documents.items()}}


def disables_rules(record: Record) -> bool:
    """Return True if a page has the settings of a bucket with lifecycle rules that a rebuild disables."""
    if (name := bucket_named_by(record.name)) is None:
        return False
    bucket = bucket_in(name, record.extra)
    return bucket != bucket.after_rebuild()


def rebuilt_pages(
    versions: Iterable[tuple[Record, bool]], settings: Settings, wall: float
) -> Iterator[CatalogEntry]:
    """Yield the catalog's entries, given each stored version and whether it is the highest of its page."""
    for record, is_highest in versions:
        policy = settings.policy_of_page(record.name)
        if is_current := is_highest and not policy.is_inherited(record.version):
            yield rebuilt_record(record, wall)
        if revision := rebuilt_revision(record.version, policy, wall, is_current=is_current):
            yield StoredRevision(record.name, revision, None if is_current else record)


def rebuilt_revision(
    version: int, policy: HistoryPolicy, wall: float, *, is_current: bool
) -> Revision | None:
    """Return the revision of a version, or None if it is current and needs none, or older and not kept."""
    if policy.versioning and not policy.is_inherited(version):
        return Revision(version, until=0.0 if is_current else wall, is_null=False, lock=_lock(policy, wall))
    return Revision(version, until=wall, dropped_at=wall) if policy.keep_s and not is_current else None


def _lock(policy: HistoryPolicy, wall: float) -> ObjectLock | None:
    default = policy.object_lock
    if default is None or not default.mode:
        return None
    return ObjectLock(GOVERNANCE, min(float(TIME_MAX), wall + default.retain_s))
