"""The process that carries out one task of the leading balancer's backup scheduler."""

import logging
import os
import sys
import time
from pathlib import Path
from typing import Final

import psutil
from msgspec.structs import replace

from dws.auth.keyring import keyring_of
from dws.auth.keys import ClusterKeys
from dws.backup.create import BackupResult, record_run
from dws.backup.schedule.control import read_state, require_schedule
from dws.backup.targets import check_libraries
from dws.balancer.backup_scheduler import BackUp, RecordFailure, RefreshKey, is_resumed
from dws.errors import Conflict, DwsError
from dws.nodes.launchers import WorkerSettings
from dws.sdk.audited import RecordWrite, write_status
from dws.sdk.client import Client, Progress
from dws.tenancy.records.backups import RUN_PAGE, BackupSchedule, Run, extra_of

_log = logging.getLogger("dws.backup")

_NICENESS: Final = 10
_CLIENT_TIMEOUT_S: Final = 60.0
#: How long to wait for web servers to register with a new leader.
_SERVERS_WAIT_S: Final = 60.0
#: This many characters fit in a page's user metadata, even if JSON needs six bytes for each.
_ERROR_MAX_CHARS: Final = 500


def carry_out(settings: WorkerSettings) -> None:
    """Do a task. A failed backup is recorded; DwsError is raised only if nothing could be recorded."""
    _yield_to_nodes()
    keyring = keyring_of(settings.keys)
    key, keys = (keyring.key, keyring.keys) if keyring else (None, None)
    with Client(settings.balancer, key=key, timeout_s=_CLIENT_TIMEOUT_S) as client:
        _await_servers(client)
        match settings.task:
            case RefreshKey():
                from dws.backup.key_record import load_write_key

                load_write_key(client, keys)
            case RecordFailure(run, version):
                _record_end(client, run, version, run.error)
            case BackUp(run, version):
                schedule = _schedule_of(client, run, version)
                version = _store_run(client, run, version)
                outcome = _attempt(client, schedule, run, keys)
                _record_end(client, _ended(run, outcome), version, outcome)


def _yield_to_nodes() -> None:
    """Lower this process's priority, and make it the kernel's first choice when memory runs out."""
    try:
        psutil.Process().nice(_NICENESS)
        Path("/proc/self/oom_score_adj").write_text("1000")
    except (OSError, psutil.Error) as error:
        _log.warning("cannot lower the priority of the backup process: %s", error)


def _await_servers(client: Client) -> None:
    """Wait until every page has a live copy, or the balancer has been leading for a while."""
    while (status := client.status()).page_copies[0] and status.uptime_s < _SERVERS_WAIT_S:
        time.sleep(0.5)


def _schedule_of(client: Client, run: Run, version: int) -> BackupSchedule:
    """Return a run's schedule. Raise Conflict if that or the run's page has changed."""
    state = read_state(client)
    if (state.schedule_version, state.run_version) != (run.schedule_version, version):
        raise Conflict("the backup schedule has changed, or another host has taken over the backup")
    return require_schedule(state)


def _store_run(client: Client, run: Run, version: int) -> int:
    """Replace that version of the run's page, and return the new one. Raises Conflict."""
    run = replace(run, error=run.error[:_ERROR_MAX_CHARS])
    write = RecordWrite(RUN_PAGE, run, extra_of(run), version)
    return client.internal.run(write_status, write, _CLIENT_TIMEOUT_S)


def _attempt(
    client: Client, schedule: BackupSchedule, run: Run, keys: ClusterKeys | None
) -> BackupResult | str:
    """Make a backup. Return it, or the text of the error."""
    _log.info("starting the backup to %s, attempt %d", schedule.target, run.attempt)
    try:
        check_libraries()
        from dws.backup.schedule.target import back_up_to_target

        return back_up_to_target(client, schedule, run.options, keys, _Heartbeat())
    except (DwsError, OSError) as error:
        return str(error) or type(error).__name__


def _ended(run: Run, outcome: BackupResult | str) -> Run:
    run = replace(run, ended_at=time.time())
    if isinstance(outcome, str):
        return replace(run, error=outcome)
    run = replace(run, one_moment=outcome.end.one_moment, omitted_versions=outcome.end.omitted_versions)
    # Servers and the store may recover, and the next attempt has a new snapshot. The rest needs an operator.
    may_pass = outcome.end.unreadable or outcome.failed_checks or not outcome.end.one_moment
    is_final = bool(outcome.missing) or not may_pass
    return replace(run, backup=outcome.name, error="; ".join(outcome.problems), is_final=is_final)


def _record_end(client: Client, run: Run, version: int, outcome: BackupResult | str) -> None:
    if run.backup:
        _log.info("stored the backup %s", run.backup)
    if run.error:
        _log.error("the scheduled backup failed: %s", run.error)
    target = _schedule_of(client, run, version).target
    # In this order, a crash between the two writes repeats the backup, and never hides its result.
    if not is_resumed(run):  # a restart that only delays the backup must not raise an alert
        record_run(client, target, run.started_at, outcome, is_scheduled=True, host=run.host)
    _store_run(client, run, version)


class _Heartbeat:
    """A Reporter that logs messages, and tells the balancer at most once a second that there is progress."""

    def __init__(self) -> None:
        self._next_at = 0.0

    def begin(self, label: str, total: int = 0, total_bytes: int = 0, *, unit: str = "file") -> None:
        self.advance()

    def advance(self, items: int = 1, size_bytes: int = 0) -> None:
        if (now := time.monotonic()) >= self._next_at:
            self._next_at = now + 1.0
            os.write(sys.stdout.fileno(), b".")

    def __call__(self, update: Progress) -> None:
        self.advance()

    def say(self, text: str) -> None:
        _log.info("%s", text)

    def warn(self, text: str) -> None:
        _log.warning("%r", text)  # a page name may contain control characters
