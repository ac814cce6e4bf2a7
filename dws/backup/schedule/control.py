"""Reading, setting and ending the backup schedule, and requesting a backup. Each change is audited."""

import os
import time
from collections.abc import Callable
from typing import Final

from dws.balancer.backup_scheduler import PAUSE_MAX_S, is_resumed
from dws.config.change import REMOVE, Change
from dws.config.changing import change, read_world
from dws.errors import (
    Conflict,
    NotConfigured,
    TimedOut,
    TryAgain,
    Unreachable,
)
from dws.sdk.audited import RecordWrite, write_records
from dws.sdk.client import Client
from dws.tenancy.audit import AuditEntry
from dws.tenancy.records.backups import (
    REQUEST_PAGE,
    SCHEDULE_PAGE,
    STATE_PAGES,
    BackupSchedule,
    Run,
    RunOptions,
    ScheduleState,
    extra_of,
)

_POLL_S: Final = 0.25
#: How long a caller waits while no backup is seen running.
_PATIENCE_S: Final = PAUSE_MAX_S + 120.0


def read_state(client: Client, cluster: bytes = b"") -> ScheduleState:
    """Return the schedule, the request and the latest run. Passing the cluster's id saves a request."""
    records = [page.record if page else None for page in client.stat(STATE_PAGES)]
    return ScheduleState.of(cluster or client.status().cluster, *records)


def require_schedule(state: ScheduleState) -> BackupSchedule:
    """Return the schedule, or raise NotConfigured."""
    if state.schedule is None:
        raise NotConfigured(
            "this cluster has no backup schedule; create one with `dws backup-schedule set s3://BUCKET/PREFIX`"
        )
    return state.schedule


def store_schedule(client: Client, schedule: BackupSchedule, sealed_access: bytes) -> None:
    """Replace the schedule. The leading balancer then starts a backup."""
    world = client.internal.run(read_world)
    client.internal.run(change, world, [Change.to(world.config, schedule, content=sealed_access)])


def end_schedule(client: Client) -> BackupSchedule | None:
    """Turn the schedule off, and drop its credentials. Return it, or None if there was none."""
    world, state = client.internal.run(read_world), read_state(client)
    if state.schedule is not None:
        # The page stays, because a rebuild of the catalog can bring a removed page back.
        client.internal.run(change, world, [Change(REMOVE, SCHEDULE_PAGE, state.schedule, None)])
    return state.schedule


def run_now(client: Client, options: RunOptions, on_start: Callable[[Run], None]) -> Run:
    """Have the cluster make a backup, after any that is running. Return the run when it has ended."""
    state = read_state(client)
    schedule = require_schedule(state)
    if other := state.waiting_request:
        options = RunOptions(options.force_prune or other.force_prune, options.verify or other.verify)
    flags = ("--force-prune " * options.force_prune + "--verify" * options.verify).strip()
    entry = AuditEntry(time.time(), "", "backup-schedule run", schedule.target, flags)
    # A page with unchanged content would keep its version.
    request = RecordWrite(REQUEST_PAGE, options, extra_of(options), state.request_version, os.urandom(16))
    client.internal.run(write_records, [request], entry)
    return _await_run(client, schedule, read_state(client, schedule.cluster).request_version, on_start)


def _await_run(
    client: Client, schedule: BackupSchedule, request_version: int, on_start: Callable[[Run], None]
) -> Run:
    reported, give_up_at, cause = None, time.monotonic() + _PATIENCE_S, ""
    while time.monotonic() < give_up_at:
        time.sleep(_POLL_S)
        try:
            state, cause = read_state(client, schedule.cluster), "the leading balancer's log has the cause"
        except (Unreachable, TimedOut, TryAgain) as error:
            cause = str(error)  # another balancer may be taking over
            continue
        if state.schedule != schedule:
            raise Conflict("the backup was cancelled, because the schedule was changed or turned off")
        run = state.last_run
        if run and not run.ended_at:
            give_up_at = time.monotonic() + _PATIENCE_S
            if run != reported:
                on_start(reported := run)
        elif run and run.request_version >= request_version and not is_resumed(run):
            return run
    raise TimedOut(f"the backup did not start within {_PATIENCE_S:.0f} s, and stays queued; {cause}")
