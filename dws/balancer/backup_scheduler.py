"""The state machine that decides when the leading balancer starts or kills its backup process.

The process claims its run with a conditional write of the run's record. A record of an unfinished run, for
which this leader has no process, therefore belongs to a process that has died or whose balancer has.
"""

from math import inf
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dws.primitives.stored_times import is_misdated
from dws.tenancy.records.backups import Run, RunOptions, ScheduleState

#: The delays after the first, second, ... failed attempt. After the last, the next day's backup follows.
RETRY_DELAYS_S: Final = (60.0, 600.0, 3600.0, 4 * 3600.0)
#: A process that reports no progress for this long is killed.
HUNG_S: Final = 3600.0
#: The limits of the backoff for processes that fail without recording anything.
_PAUSE_FIRST_S: Final = 1.0
PAUSE_MAX_S: Final = 120.0


class BackUp(Struct, frozen=True, tag=True):
    """Store `run` if its page still has `run_version`, make the backup, and record the result."""

    run: Run
    run_version: int


class RecordFailure(Struct, frozen=True, tag=True):
    """Record the end of a run whose own process could not, if its page still has `run_version`."""

    run: Run
    run_version: int


class RefreshKey(Struct, frozen=True, tag=True):
    """Update the encrypted copy of the key file that goes into backups. `keys` is the file's fingerprint."""

    keys: str


class Kill(Struct, frozen=True):
    """Kill the backup process."""

    reason: str


#: The work of one process.
Task = BackUp | RecordFailure | RefreshKey


def is_resumed(run: Run) -> bool:
    """Return True if a run was interrupted, and another attempt continues it at once."""
    return run.is_interrupted and run.attempt <= len(RETRY_DELAYS_S)


def next_start(state: ScheduleState) -> float:
    """Return the Unix time at which the next run is due, which may be in the past or infinite."""
    if state.schedule is None:
        return inf
    last = state.last_run
    if last is None or is_resumed(last) or state.waiting_request:
        return -inf
    return min(_retry_at(last), state.schedule.at.next_after(last.started_at))


def _retry_at(run: Run) -> float:
    is_retried = run.error and not run.is_final and run.attempt <= len(RETRY_DELAYS_S)
    return run.ended_at + RETRY_DELAYS_S[run.attempt - 1] if is_retried else inf


def _due_run(state: ScheduleState, keys: str, host: str, wall: float) -> Run | None:
    """Return the run to start at the Unix time `wall`, or None. The last run must have ended."""
    assert state.schedule is not None
    last, request = state.last_run, state.waiting_request
    new = Run(state.schedule_version, state.request_version, keys, host, wall, 1, request or RunOptions())
    if last is None:
        return new
    again = replace(new, attempt=last.attempt + 1, options=last.options, request_version=last.request_version)
    if is_resumed(last):
        return again
    is_time = wall >= state.schedule.at.next_after(last.started_at)
    # After a key rotation, the earlier backups would bring back the old keys.
    if request or is_time or is_misdated(max(last.started_at, last.ended_at), wall) or last.keys != keys:
        return new
    # The consent to prune was given for the cluster as it was, and hours may have passed.
    return replace(again, options=RunOptions(verify=last.options.verify)) if wall >= _retry_at(last) else None


class BackupScheduler:
    """The decisions of one leader. `now` is a monotonic time, and `keys` is the key file's fingerprint."""

    def __init__(self, host: str, keys: str) -> None:
        self._host = host
        self._saved_keys = keys
        self._task: Task | None = None
        self._kill: Kill | None = None
        self._progress_at = -inf
        self._crash: tuple[Run, str] | None = None
        """The last run whose process failed, and the cause."""
        self._pause_s = _PAUSE_FIRST_S
        self._paused_until = -inf

    def poll(self, state: ScheduleState, keys: str, now: float, wall: float) -> Task | Kill | None:
        """Return what to do now. After a task, no other is returned until `exited` has been called."""
        if self._task is None:
            if now >= self._paused_until:
                self._task, self._progress_at = self._next_task(state, keys, wall), now
            return self._task
        if self._kill is not None:
            return None
        if isinstance(self._task, BackUp) and self._task.run.schedule_version != state.schedule_version:
            self._kill = Kill("was stopped, because the schedule has changed")
        elif now >= self._progress_at + HUNG_S:
            self._kill = Kill(f"was stopped, because it made no progress for {HUNG_S / 60:.0f} minutes")
        return self._kill

    def progressed(self, now: float) -> None:
        self._progress_at = now

    def exited(self, code: int, now: float) -> str:
        """Note the process's exit code, which is 0 if it has recorded its result. Return what went wrong."""
        task, kill, self._task, self._kill = self._task, self._kill, None, None
        if not code:
            self._pause_s = _PAUSE_FIRST_S
            if isinstance(task, RefreshKey):
                self._saved_keys = task.keys
            return ""
        self._paused_until, self._pause_s = now + self._pause_s, min(2 * self._pause_s, PAUSE_MAX_S)
        how = f"was killed by signal {-code}" if code < 0 else "failed; see its balancer's log"
        cause = f"the backup process on {self._host} {kill.reason if kill else how}"
        if isinstance(task, BackUp):
            self._crash = task.run, cause
        return cause

    def _next_task(self, state: ScheduleState, keys: str, wall: float) -> Task | None:
        if state.schedule is None:
            return RefreshKey(keys) if keys != self._saved_keys else None
        last = state.last_run
        if last is None or last.ended_at:
            run = _due_run(state, keys, self._host, wall)
            return BackUp(run, state.run_version) if run else None
        if self._crash and self._crash[0] == last:
            return RecordFailure(replace(last, ended_at=wall, error=self._crash[1]), state.run_version)
        error = f"the backup was interrupted, because the balancer on {last.host} stopped or lost the lead"
        ended = replace(last, ended_at=wall, error=error, is_interrupted=True)
        return RecordFailure(ended, state.run_version)
