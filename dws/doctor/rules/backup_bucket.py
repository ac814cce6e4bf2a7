"""Findings and warnings about the backup bucket's Object Lock, versioning and lifecycle rules."""

from collections.abc import Iterator
from typing import Final

from dws.doctor.rules.findings import Finding, notice, problem
from dws.primitives.units import period_text
from dws.tenancy.audit import time_text
from dws.tenancy.records.backups import BucketReport, LockState, SpaceState

_NO_ACTION: Final = "no action is needed"
_RECHECK: Final = "run `dws backup-schedule run`"
_RULE: Final = "a lifecycle rule that expires noncurrent versions"
_NOT_FREED: Final = (
    "pruning frees no space, because the bucket has versioning and keeps deleted objects",
    f'give the bucket {_RULE} (at Backblaze: "Keep prior versions for this number of days")',
)
HARMFUL_RULE: Final = (
    "a lifecycle rule of the bucket deletes or archives objects by age, which breaks new backups too,"
    " because they reuse old objects"
)
LIMIT_RULE: Final = "limit the rule to noncurrent versions"


def bucket_findings(report: BucketReport, now: float) -> Iterator[Finding]:
    """Yield the findings about a schedule's bucket that need an action, as of the Unix time `now`."""
    return (it for it in _all_findings(report, now) if it.next != _NO_ACTION)


def _all_findings(report: BucketReport, now: float) -> Iterator[Finding]:
    """Yield what a schedule's bucket does with the backups, as of the Unix time `now`."""
    yield notice("backup-lock", "cluster", *_lock_text(report, now))
    yield notice("backup-space", "cluster", *_space_text(report))
    if report.has_harmful_rule:
        yield problem("backup-lifecycle", "cluster", HARMFUL_RULE, f"{LIMIT_RULE}, and then {_RECHECK}")
    if report.has_failed_check:
        text = "the backup store was unavailable or over a limit when dws asked for the bucket's settings"
        remedy = f"{_RECHECK}; if the problem stays, the leading balancer's log has the store's error"
        yield problem("backup-bucket-unchecked", "cluster", text, remedy)


def bucket_lines(report: BucketReport | None, now: float) -> list[str]:
    """Return the findings as lines for `dws backup-schedule`."""
    if report is None:
        return ["the next backup finds out whether the backups are locked, and whether pruning frees space"]
    return [it.text + f"; {it.next}" * (it.next != _NO_ACTION) for it in _all_findings(report, now)]


def bucket_warnings(report: BucketReport | None, *, has_pruned: bool) -> Iterator[str]:
    """Yield the warnings of `dws backup`. Cron mails them, so a bucket that works as expected has none."""
    if report is None:
        return
    if report.lock == LockState.NO_RETENTION:
        yield "; ".join(_lock_text(report, report.checked_at))
    if has_pruned and report.space == SpaceState.NEVER:
        yield "; ".join(_NOT_FREED)
    if report.has_harmful_rule:
        yield f"{HARMFUL_RULE}; {LIMIT_RULE}"


def _lock_text(report: BucketReport, now: float) -> tuple[str, str]:
    match report.lock:
        case LockState.OFF:
            return (
                "the backups are not locked, so whoever has the store's credentials can delete them",
                "to lock them, use a bucket with Object Lock and a default retention",
            )
        case LockState.NO_RETENTION:
            return (
                "new backups are not locked, because the bucket has Object Lock but no default retention",
                "give the bucket a default retention, such as 30 days in compliance mode",
            )
        case LockState.UNKNOWN:
            return (
                "dws could not find out whether the backups are locked, and does not extend any locks",
                "if the bucket has Object Lock, allow the credentials s3:GetBucketObjectLockConfiguration",
            )
        case LockState.NOT_EXTENDED:
            return (
                "the backups may not be locked, because dws could not extend the locks of the older objects"
                " that they reuse",
                f"remove the cause that the last run reports, and then {_RECHECK}",
            )
        case LockState.LOCKED:
            return _locked_text(report, now)


def _locked_text(report: BucketReport, now: float) -> tuple[str, str]:
    mode = f"in {report.mode} mode" + ", which a privileged key can bypass" * (report.mode == "governance")
    if report.locked_until is None:
        period, until = period_text(report.retention_s), time_text(now + report.retention_s)
        return (
            f"each run will lock all backups for {period}, today until at least {until}, {mode}",
            _NO_ACTION,
        )
    until = time_text(report.locked_until)
    if report.locked_until <= now:
        return f"the backups were locked until {until}, and no run has extended the locks", _RECHECK
    return f"all kept backups are locked until {until}, {mode}", _NO_ACTION


def _space_text(report: BucketReport) -> tuple[str, str]:
    match report.space:
        case SpaceState.FREED:
            return "pruning frees the space of old backups", _NO_ACTION
        case SpaceState.DELAYED:
            delay = period_text((report.delay_days or 0) * 86_400)
            locks = ", but not before their locks end" * bool(report.mode)
            return f"a lifecycle rule frees the space of pruned backups after {delay}{locks}", _NO_ACTION
        case SpaceState.NEVER:
            return _NOT_FREED
        case SpaceState.RULES_UNKNOWN:
            return (
                "pruning may free no space: the bucket has versioning, and dws could not read its rules",
                f"check that the bucket has {_RULE}; dws needs s3:GetLifecycleConfiguration to see it",
            )
        case SpaceState.UNKNOWN:
            return (
                "dws could not find out whether pruning frees space",
                f"a bucket with versioning needs {_RULE}; to let dws check, allow the credentials"
                " s3:GetBucketVersioning and s3:GetLifecycleConfiguration",
            )
