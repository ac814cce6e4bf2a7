"""Stores the result of a backup in the cluster, where `dws status`, the console and the metrics read it."""

import socket
import time
from typing import Final

from msgspec.structs import replace

from dws.backup.create import BackupResult
from dws.errors import Conflict
from dws.protocol.messages import ABSENT
from dws.sdk.audited import RecordWrite, write_status
from dws.sdk.client import Client
from dws.tenancy.records.backup_results import (
    MANUAL_RESULTS_PAGE,
    SCHEDULED_RESULTS_PAGE,
    BucketReport,
    LatestResults,
    RunResult,
    results_in,
)

_ATTEMPTS: Final = 5
_WRITE_TIMEOUT_S: Final = 15.0


def record_run(
    client: Client, target: str, started_at: float, outcome: BackupResult | str, *, is_scheduled: bool,
    host: str = "",
) -> None:  # fmt: skip
    """Record a run that has just ended. A backup with problems counts as a failure.

    Args:
        outcome: The new backup, or the text of the error that ended the run.
        host: The host that ran the backup. The default is this host.

    Raises:
        DwsError: The run was not recorded. This includes NotAllowed for a key without the admin role.
    """
    run = _with_outcome(RunResult(started_at, time.time(), target, host or socket.gethostname()), outcome)
    name = SCHEDULED_RESULTS_PAGE if is_scheduled else MANUAL_RESULTS_PAGE
    bucket = None if isinstance(outcome, str) else outcome.bucket
    status = client.status()
    for _ in range(_ATTEMPTS):
        [page] = client.stat([name])
        results = results_in(page.record if page else None, status.cluster).after(run, bucket)
        write = RecordWrite(name, results, results.extra, page.record.version if page else ABSENT)
        try:
            client.internal.run(write_status, write, _WRITE_TIMEOUT_S)
        except Conflict:
            continue
        return
    raise Conflict(f"other backups stored their results first, {_ATTEMPTS} times in a row")


def last_scheduled_backup(client: Client, target: str, cluster: bytes) -> str:
    """Return the name of the last backup that the schedule is known to have stored in a target, or ""."""
    results = _scheduled_results(client, cluster)
    return max(
        (it.name for it in (results.last, results.last_good) if it and it.target == target), default=""
    )


def scheduled_bucket(client: Client, target: str, cluster: bytes) -> BucketReport | None:
    """Return what the scheduled runs have last found out about a target's bucket."""
    return _scheduled_results(client, cluster).bucket_of(target)


def _scheduled_results(client: Client, cluster: bytes) -> LatestResults:
    [page] = client.stat([SCHEDULED_RESULTS_PAGE])
    return results_in(page.record if page else None, cluster)


def _with_outcome(run: RunResult, outcome: BackupResult | str) -> RunResult:
    if isinstance(outcome, str):
        return replace(run, error=outcome or "the cause is unknown")
    return replace(
        run, name=outcome.name, pages=outcome.end.pages, size_bytes=outcome.end.bytes,
        new_bytes=outcome.new_bytes, error="; ".join(outcome.problems), one_moment=outcome.end.one_moment,
        omitted_versions=outcome.end.omitted_versions,
    )  # fmt: skip
