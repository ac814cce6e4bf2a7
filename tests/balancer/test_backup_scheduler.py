"""When a leading balancer starts, repeats and kills scheduled backups."""

from datetime import datetime
from itertools import count
from random import Random

import pytest
from msgspec.structs import replace

from dws.balancer.backup_scheduler import (
    HUNG_S,
    PAUSE_MAX_S,
    RETRY_DELAYS_S,
    BackUp,
    BackupScheduler,
    Kill,
    RecordFailure,
    RefreshKey,
    next_start,
)
from dws.tenancy.records.backups import BackupSchedule, DailyTime, Run, RunOptions, ScheduleState

HOUR, DAY = 3600, 86_400
NIGHT = datetime.fromisoformat("2026-06-01T03:00Z").timestamp()
NEW = ScheduleState(BackupSchedule("s3://b", DailyTime(3, 0), 7, 4, 12, NIGHT, b"id"), schedule_version=5)
PLAIN, BOTH = RunOptions(), RunOptions(force_prune=True, verify=True)
GOOD = Run(5, 6, "keys", "a", NIGHT, options=BOTH, ended_at=NIGHT + 10)
FAILED = replace(GOOD, error="the store is full")
INTERRUPTED = replace(FAILED, is_interrupted=True)


def after(run, request_version=6):
    return replace(NEW, run=run, run_version=7, request=BOTH, request_version=request_version)


DUE = {
    "no schedule": (ScheduleState(), DAY, None),
    "new schedule": (NEW, HOUR, (1, PLAIN)),
    "changed schedule cancels a request": (replace(after(GOOD, 8), schedule_version=9), 20, (1, PLAIN)),
    "just before the time": (after(GOOD), DAY - 1, None),
    "at the time": (after(GOOD), DAY, (1, PLAIN)),
    "missed times": (after(GOOD), 9.5 * DAY, (1, PLAIN)),
    "missed times were caught up": (after(replace(GOOD, started_at=NIGHT + 9.5 * DAY)), 9.9 * DAY, None),
    "request": (after(GOOD, 8), 20, (1, BOTH)),
    "rotated keys": (after(replace(GOOD, keys="old")), 20, (1, PLAIN)),
    "before the retry": (after(FAILED), 69, None),
    "retry never forces pruning": (after(FAILED), 70, (2, RunOptions(verify=True))),
    "problem that needs an operator": (after(replace(FAILED, is_final=True)), DAY - 1, None),
    "retries used up": (after(replace(FAILED, attempt=5)), DAY - 1, None),
    "day after the last retry": (after(replace(FAILED, attempt=5)), DAY, (1, PLAIN)),
    "takeover": (after(INTERRUPTED), 10, (2, BOTH)),
    "takeovers used up": (after(replace(INTERRUPTED, attempt=5)), DAY - 1, None),
    "clock slightly behind": (after(GOOD), -600, None),
    "clock was a year ahead": (after(GOOD), -365 * DAY, (1, PLAIN)),
}


@pytest.mark.parametrize(("state", "later_s", "expected"), DUE.values(), ids=DUE)
def test_backup_starts_only_when_due(state, later_s, expected):
    task = BackupScheduler("b", "keys").poll(state, "keys", 0, NIGHT + later_s)
    assert (task and (task.run.attempt, task.run.options)) == expected
    assert task or next_start(state) > NIGHT + later_s


def started():
    scheduler = BackupScheduler("a", "keys")
    return scheduler, replace(NEW, run=scheduler.poll(NEW, "keys", 0, NIGHT).run, run_version=7)


def test_process_without_progress_is_killed_and_recorded_as_failed():
    scheduler, state = started()
    scheduler.progressed(100)
    assert scheduler.poll(state, "keys", HUNG_S + 99, NIGHT + 365 * DAY) is None
    assert isinstance(scheduler.poll(state, "keys", HUNG_S + 100, NIGHT), Kill)
    scheduler.exited(-9, HUNG_S + 100)
    task = scheduler.poll(state, "keys", HUNG_S + 101, NIGHT)
    assert isinstance(task, RecordFailure) and not task.run.is_interrupted
    assert "no progress for 60 minutes" in task.run.error


def test_turning_the_schedule_off_kills_the_process():
    scheduler, state = started()
    off = replace(state, schedule=None, schedule_version=8)
    assert isinstance(scheduler.poll(off, "keys", 1, NIGHT), Kill)
    scheduler.exited(-9, 2)
    assert scheduler.poll(off, "keys", DAY, NIGHT + DAY) is None


def test_process_that_cannot_claim_its_run_is_restarted_with_backoff():
    scheduler, starts = BackupScheduler("a", "keys"), []
    for now in range(1000):
        if scheduler.poll(NEW, "keys", now, NIGHT + now):
            starts.append(now)
            scheduler.exited(1, now)
    assert starts[:4] == [0, 1, 3, 7] and starts[-1] - starts[-2] == PAUSE_MAX_S


def test_key_record_is_refreshed_once_after_a_rotation_without_a_schedule():
    scheduler = BackupScheduler("a", "old")
    for now, code in ((0, 1), (10, 0)):
        assert scheduler.poll(ScheduleState(), "new", now, NIGHT) == RefreshKey("new")
        scheduler.exited(code, now)
    assert scheduler.poll(ScheduleState(), "new", 20, NIGHT) is None


class Model:
    """A cluster in which a deposed leader's process may live on, and try to write."""

    def __init__(self, rng):
        self.rng, self.state, self.versions = rng, NEW, count(10)
        self.now, self.wall = 0.0, NIGHT
        self.leader, self.processes, self.claims = BackupScheduler("first", "keys"), {}, []
        self.reasons = 1
        """The number of events so far that justify a new backup."""

    def store(self, run, version):
        if version == self.state.run_version:
            self.state = replace(self.state, run=run, run_version=next(self.versions))
            return True
        return False

    def process(self, task, fault_rate):
        if isinstance(task, RecordFailure):
            return int(not self.store(task.run, task.run_version))
        before = self.state.run
        if not self.store(task.run, task.run_version):
            return 1
        assert before is None or before.ended_at, "a run vanished without a result"
        self.claims.append(task.run)
        version, is_hung = self.state.run_version, self.rng.random() < 5 * fault_rate
        for _ in count() if is_hung else range(self.rng.randrange(20)):
            yield not is_hung
        error = "failed" if self.rng.random() < 30 * fault_rate else ""
        return int(not self.store(replace(task.run, ended_at=self.wall, error=error), version))

    def end(self, owner, code):
        del self.processes[owner]
        owner.exited(code, self.now)

    def disturb(self):
        match self.rng.randrange(8):
            case 0:
                self.wall += self.rng.choice([-400 * DAY, -DAY, -600, 600, 9 * DAY])
                self.reasons += 1
            case 1:
                self.state = replace(self.state, request=BOTH, request_version=next(self.versions))
                self.reasons += 1
            case 2 | 3 if self.leader in self.processes:
                self.end(self.leader, -9)
            case _:
                self.leader = BackupScheduler(f"host-{next(self.versions)}", "keys")

    def run(self, days, fault_rate):
        for _ in range(days * DAY // 300):
            self.now, self.wall = self.now + 300, self.wall + 300
            self.reasons += (self.wall - NIGHT) % DAY == 0
            if self.rng.random() < fault_rate:
                self.disturb()
            step = self.leader.poll(self.state, "keys", self.now, self.wall)
            if isinstance(step, BackUp | RecordFailure):
                assert self.leader not in self.processes
                self.processes[self.leader] = self.process(step, fault_rate)
            elif step:
                self.end(self.leader, -9)
            for owner, process in list(self.processes.items()):
                try:
                    if self.rng.random() > 20 * fault_rate and next(process):
                        owner.progressed(self.now)
                except StopIteration as stop:
                    self.end(owner, stop.value)


def test_faults_cause_bounded_attempts_and_then_one_backup_a_day(seed, is_release_run):
    for number in range(20 if is_release_run else 5):
        model = Model(Random(f"{seed}-{number}"))
        model.run(days=10, fault_rate=0.02)
        model.run(days=2, fault_rate=0)
        assert sum(run.attempt == 1 for run in model.claims) <= model.reasons
        assert max(run.attempt for run in model.claims) <= len(RETRY_DELAYS_S) + 1
        assert model.state.waiting_request is None
        model.claims.clear()
        model.run(days=3, fault_rate=0)
        assert [(run.started_at - NIGHT) % DAY for run in model.claims] == [0, 0, 0]
