"""The history that a rebuilt catalog starts with.

Web servers store versions, but neither their times nor their locks. A rebuild therefore keeps every older
version that a bucket with history still has, as if it had been replaced at the time of the rebuild. A
bucket's default retention starts again for all versions, in governance mode so that an admin can correct it.
"""

from collections.abc import Iterable, Iterator, Mapping

from msgspec.structs import replace

from dws.balancer.metadata.tenants import Tenants
from dws.protocol.extras import pack_extra
from dws.protocol.limits import TIME_MAX
from dws.protocol.messages import GOVERNANCE, ObjectLock, Record, Revision
from dws.stores.interface import StoredRevision
from dws.tenancy.history import HistoryPolicy
from dws.tenancy.records import bucket_in, bucket_named_by, extra_of


def with_history_from(record: Record, wall: float) -> Record:
    """Return a page's record. If it has the settings of a bucket with history, that history begins at `wall`.

    Otherwise an undo to an earlier time would find nothing to change, and report success.
    """
    if (name := bucket_named_by(record.name)) is None:
        return record
    bucket = bucket_in(name, record.extra)
    if not bucket.history_since:
        return record
    return replace(record, packed_extra=pack_extra(extra_of(replace(bucket, history_since=wall))))


def rebuilt_history(
    current: Mapping[str, Record], older: Iterable[Record], wall: float
) -> Iterator[StoredRevision]:
    """Yield the revisions for the highest version of each page, and for the `older` ones that are kept."""
    tenants = Tenants()
    for record in current.values():
        tenants.add(record)
    for record in current.values() if tenants.tracked else ():
        policy = tenants.policy_of_page(record.name)
        if policy.versioning:
            revision = Revision(record.version, is_null=False, lock=_lock(policy, wall))
            yield StoredRevision(record.name, revision)
    for record in older:
        policy = tenants.policy_of_page(record.name)
        if policy.keeps_versions:
            revision = Revision(
                record.version, 0, 0.0, wall, dropped_at=0.0 if policy.versioning else wall,
                is_null=not policy.versioning, lock=_lock(policy, wall),
            )  # fmt: skip
            yield StoredRevision(record.name, revision, record)


def _lock(policy: HistoryPolicy, wall: float) -> ObjectLock | None:
    default = policy.object_lock
    if default is None or not default.mode:
        return None
    return ObjectLock(GOVERNANCE, min(TIME_MAX, wall + default.retain_s))
