"""The rule that judges a cluster's backups, and the records that it reads."""

import pytest
from msgspec.structs import replace

from dws.doctor.rules.backup_health import HEALTH_PAGES, backup_findings, backup_health
from dws.protocol.extras import pack_extra
from dws.protocol.limits import EXTRA_MAX_BYTES
from dws.protocol.messages import ClusterStatus, PageStat, Record
from dws.tenancy.records.backups import (
    MANUAL_RESULTS_PAGE,
    RUN_PAGE,
    SCHEDULE_PAGE,
    SCHEDULED_RESULTS_PAGE,
    BackupSchedule,
    BucketReport,
    DailyTime,
    LatestResults,
    LockState,
    Run,
    RunResult,
    SpaceState,
    extra_of,
)

CLUSTER = b"c" * 16
STATUS = ClusterStatus(CLUSTER, 1, 1, "", 2, 0, 0, [0] * 4, 0, 0, 1.0, 0, [], {})
VERSION = 7
EMPTY_PAGE = Record("/a", VERSION, bytes(16), 0, bytes(32), b"", "", 0.0, 1)


def at(hour):
    """Return the Unix time of a number of hours after some midnight."""
    return 20_000 * 86_400 + hour * 3600


def good(hour):
    return RunResult(at(hour) - 60, at(hour), "s3://vault/dws", "dws-1")


def bad(hour):
    return replace(good(hour), error="the store is full")


def results(*runs, cluster=CLUSTER):
    latest = LatestResults(cluster.hex())
    for run in runs:
        latest = latest.after(run)
    return latest.extra


def manual(*runs):
    return {MANUAL_RESULTS_PAGE: results(*runs)}


def scheduled(*runs, set_hour=0):
    """Return the pages of a schedule for 03:00 with these runs."""
    schedule = BackupSchedule(
        cluster=CLUSTER, target="s3://vault/dws", at=DailyTime(3, 0), keep_daily=7, keep_weekly=4,
        keep_monthly=6, set_at=at(set_hour),
    )  # fmt: skip
    return {SCHEDULE_PAGE: extra_of(schedule), SCHEDULED_RESULTS_PAGE: results(*runs)}


def running(hour):
    return {RUN_PAGE: extra_of(Run(VERSION, 0, "", "dws-2", at(hour)))}


def health_at(hour, extras):
    pages = {
        name: PageStat(replace(EMPTY_PAGE, name=name, packed_extra=pack_extra(extra)), [])
        for name, extra in extras.items()
    }
    return backup_health(STATUS, [pages.get(name) for name in HEALTH_PAGES], at(hour))


#: The hour, the pages, the state, and the level of doctor's finding.
CASES = {
    "no backup": (1, {}, "none", "notice"),
    "misdated manual backup": (1, manual(good(50_000)), "old", "notice"),
    "misdated schedule": (4, scheduled(good(3), set_hour=50_000), "ok", ""),
    "weekly manual backup": (7 * 24 + 5, manual(good(1)), "ok", ""),
    "manual backup long ago": (9000, manual(good(1)), "old", "notice"),
    "mistyped manual backup": (3, manual(good(1), bad(2)), "failed", "notice"),
    "new schedule": (3.9, scheduled(), "pending", ""),
    "schedule that never runs": (4.1, scheduled(), "overdue", "problem"),
    "working schedule": (27.9, scheduled(good(3.5)), "ok", ""),
    "schedule that has stopped": (28.1, scheduled(good(3.5)), "overdue", "problem"),
    "failed run": (28, scheduled(good(3.5), bad(27.5)), "failed", "problem"),
    "retry in progress": (5, scheduled(bad(3.5)) | running(4), "failed", "problem"),
    "successful retry": (5, scheduled(bad(3.5), good(4)), "ok", ""),
    "long run": (50, scheduled(good(3.5)) | running(27), "ok", ""),
    "runs that start but never end": (52, scheduled(good(3.5)) | running(51.9), "overdue", "problem"),
    "manual success, failed schedule": (5, scheduled(bad(3.5)) | manual(good(4)), "failed", "problem"),
    "manual success, silent schedule": (6, scheduled() | manual(good(5)), "overdue", "problem"),
    "manual failure, working schedule": (5, scheduled(good(3.5)) | manual(bad(4)), "ok", ""),
    "schedule set again after a failure": (6, scheduled(bad(3.5), set_hour=5), "failed", "problem"),
    "schedule set again after a pause": (900, scheduled(good(3.5), set_hour=899), "pending", ""),
    "schedule set again after a success": (6, scheduled(good(3.5), set_hour=5), "ok", ""),
    "new target": (6, scheduled(replace(good(3.5), target="s3://old"), set_hour=5), "pending", ""),
    "schedule switched off": (5, scheduled(bad(3.5)) | {SCHEDULE_PAGE: {}}, "failed", "notice"),
    "result from a wrong clock": (30, scheduled(good(9000)), "overdue", "problem"),
    "schedule from a wrong clock": (30, scheduled(set_hour=9000), "overdue", "problem"),
    "result of another cluster": (2, {MANUAL_RESULTS_PAGE: results(good(1), cluster=b"x")}, "none", "notice"),
    "unreadable result": (2, {MANUAL_RESULTS_PAGE: {"json": "[1"}}, "none", "notice"),
}


@pytest.mark.parametrize(("hour", "pages", "state", "level"), CASES.values(), ids=CASES)
def test_only_a_failing_schedule_is_a_problem(hour, pages, state, level):
    health = health_at(hour, pages)
    assert health.state == state
    found = [(it.code, it.level) for it in backup_findings(health)]
    assert found == ([(f"backup-{state}", level)] if level else [])


def test_failure_is_shown_with_its_cause_and_the_last_success():
    health = health_at(78, scheduled(good(4), bad(28), bad(76)) | running(77.5))
    assert health.text == (
        "the last scheduled backup, to s3://vault/dws, failed on dws-1 2 hours ago: the store is full;"
        " the last success was 3 days ago; a backup started on dws-2 30 minutes ago"
    )
    assert (health.age_s, health.due_at) == (74 * 3600, at(99))


@pytest.mark.parametrize("letter", ['"', "\x00", "\udcff", "😀"], ids=ascii)
def test_results_with_any_text_fit_in_the_metadata_of_a_page(letter):
    text, large = letter * 5000, 1 << 62
    run = RunResult(at(1 / 7), at(2 / 7), text, text, "n" * 40, large, large, large)
    number = 1 << 40
    bucket = BucketReport(
        number, LockState.NOT_EXTENDED, "m" * 16, number, number, SpaceState.RULES_UNKNOWN, number
    )
    latest = LatestResults(CLUSTER.hex()).after(run).after(replace(run, error=text), bucket)
    assert len(pack_extra(latest.extra)) <= EXTRA_MAX_BYTES


def test_bucket_report_outlasts_a_failed_run_but_not_a_change_of_the_target():
    latest = LatestResults(CLUSTER.hex()).after(good(1), bucket := BucketReport(at(1)))
    assert latest.after(bad(2)).bucket_of("s3://vault/dws") == bucket
    assert latest.bucket_of("s3://other") is None
    assert latest.after(replace(bad(2), target="s3://other")).bucket is None
