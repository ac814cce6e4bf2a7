"""The history that a rebuilt catalog starts with.

Web servers store versions, but neither their times nor their locks. A rebuild therefore keeps every older
version that a bucket with history still has, as if it had been replaced at the time of the rebuild. A
bucket's default retention starts again for all versions, in governance mode so that an admin can correct it.
"""

from collections.abc import Iterable, Iterator, Mapping

from dws.balancer.metadata.tenants import Tenants
from dws.limits import TIME_MAX
from dws.messages import GOVERNANCE, ObjectLock, Record, Revision
from dws.stores.interface import StoredRevision
from dws.tenancy.history import HistoryPolicy, can_have_history, folder_of


def rebuilt_history(
    current: Mapping[str, Record], older: Iterable[Record], wall: float
) -> Iterator[StoredRevision]:
    """Yield the revisions for the highest version of each page, and for the `older` ones that are kept."""
    tenants = Tenants()
    for record in current.values():
        tenants.add(record)
    for record in (each for each in current.values() if tenants.tracked and can_have_history(each.name)):
        policy = tenants.policy_of(folder_of(record.name))
        if policy.versioning:
            revision = Revision(record.version, is_null=False, lock=_lock(policy, wall))
            yield StoredRevision(record.name, revision)
    for record in (each for each in older if can_have_history(each.name)):
        policy = tenants.policy_of(folder_of(record.name))
        if policy.keeps_versions:
            revision = Revision(
                record.version, 0, wall, wall, dropped_at=0.0 if policy.versioning else wall,
                is_null=not policy.versioning, lock=_lock(policy, wall),
            )  # fmt: skip
            yield StoredRevision(record.name, revision, record)


def _lock(policy: HistoryPolicy, wall: float) -> ObjectLock | None:
    default = policy.object_lock
    if default is None or not default.mode:
        return None
    return ObjectLock(GOVERNANCE, min(TIME_MAX, wall + default.retain_s))
