"""The results of the cluster's latest backups.

Scheduled and manual backups have a page each, so that one kind never hides the failures of the other. A
record is its page's user metadata, so the balancer can return it while all web servers are down.
"""

from enum import StrEnum
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dws.protocol.messages import Record
from dws.protocol.names import BACKUP_PREFIX
from dws.tenancy.records.kind import RecordKind, Write, declare
from dws.tenancy.records.opaque import BACKUP_DEFAULTS

SCHEDULED_RESULTS_PAGE: Final = f"{BACKUP_PREFIX}results/scheduled"
MANUAL_RESULTS_PAGE: Final = f"{BACKUP_PREFIX}results/manual"
LINEAGE_PAGE: Final = f"{BACKUP_PREFIX}lineage"

#: With these limits, two runs fit in a page's user metadata even if JSON escapes every character.
_TARGET_MAX_BYTES: Final = 300
_HOST_MAX_BYTES: Final = 64
_ERROR_MAX_BYTES: Final = 850


class RunResult(Struct, frozen=True):
    """One finished attempt to make a backup. Times are Unix timestamps.

    Attributes:
        name: The name of the new backup, or "" if the run ended without one.
        error: Why the run failed, or "" if it succeeded. It can name any customer's pages.
        one_moment: Whether the backup is a consistent snapshot, or None if that was not recorded.
        omitted_versions: The number of older versions that the backup leaves out, if that was recorded.
    """

    started_at: float
    finished_at: float
    target: str
    host: str
    name: str = ""
    pages: int = 0
    size_bytes: int = 0
    new_bytes: int = 0
    error: str = ""
    one_moment: bool | None = None
    omitted_versions: int | None = None


class LockState(StrEnum):
    LOCKED = "locked"
    NOT_EXTENDED = "not-extended"
    NO_RETENTION = "no-retention"
    OFF = "off"
    UNKNOWN = "unknown"


class SpaceState(StrEnum):
    """Whether pruning frees space."""

    FREED = "freed"
    DELAYED = "delayed"
    NEVER = "never"
    RULES_UNKNOWN = "rules-unknown"
    UNKNOWN = "unknown"


class BucketReport(Struct, frozen=True):
    """Whether a bucket locks the backups, and whether pruning frees space. Times are Unix timestamps.

    Attributes:
        mode: The mode of the bucket's default retention, whose period is `retention_s`.
        locked_until: Until when every object of every kept backup is locked, if a run has ensured that.
        delay_days: How long after pruning a lifecycle rule frees the space.
        has_harmful_rule: Whether a lifecycle rule deletes or archives needed objects, or None if unknown.
        has_failed_check: True if a setting is unknown because the store was unavailable.
    """

    checked_at: int
    lock: LockState = LockState.UNKNOWN
    mode: str = ""
    retention_s: int = 0
    locked_until: int | None = None
    space: SpaceState = SpaceState.UNKNOWN
    delay_days: int | None = None
    has_harmful_rule: bool | None = None
    has_failed_check: bool = False


class LatestResults(Struct, frozen=True):
    """The last run and the last successful run of one kind of backup.

    Attributes:
        cluster: The ID of the cluster that was backed up, in hexadecimal.
        bucket: The newest report about the target of `last`.
    """

    cluster: str
    last: RunResult | None = None
    last_good: RunResult | None = None
    bucket: BucketReport | None = None

    def after(self, run: RunResult, bucket: BucketReport | None = None) -> "LatestResults":
        """Return the results after the end of `run`."""
        bucket = bucket or self.bucket_of(run.target)
        run = replace(
            run,
            target=_one_line(run.target, _TARGET_MAX_BYTES),
            host=_one_line(run.host, _HOST_MAX_BYTES),
            error=_one_line(run.error, _ERROR_MAX_BYTES),
        )
        return LatestResults(self.cluster, run, self.last_good if run.error else run, bucket)

    def bucket_of(self, target: str) -> BucketReport | None:
        return self.bucket if self.last and self.last.target == _one_line(target, _TARGET_MAX_BYTES) else None

    @property
    def extra(self) -> dict[str, str]:
        return _RESULTS_KIND.extra_of(self)


def results_in(record: Record | None, cluster: bytes) -> LatestResults:
    """Decode a page. It has no results if it is missing, is unreadable or describes another cluster.

    The `dws restore` of versions before 0.5.0 copies these pages from one cluster to another.
    """
    found = _RESULTS_KIND.read(record)
    return found if found and found.cluster == cluster.hex() else LatestResults(cluster.hex())


def _one_line(text: str, max_bytes: int) -> str:
    encoded = "".join(it if it.isprintable() else " " for it in text).encode()
    return encoded[:max_bytes].decode(errors="ignore") + "…" * (len(encoded) > max_bytes)


_RESULTS_KIND: Final[RecordKind[LatestResults]] = declare(
    replace(BACKUP_DEFAULTS, prefix=SCHEDULED_RESULTS_PAGE, record_type=LatestResults)
)
# `dws backup` records its run, also from a laptop.
declare(replace(_RESULTS_KIND, prefix=MANUAL_RESULTS_PAGE, remote_write=Write.FREE))
declare(replace(BACKUP_DEFAULTS, prefix=LINEAGE_PAGE, remote_write=Write.FREE))
