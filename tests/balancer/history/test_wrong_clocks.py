"""A wrong clock deletes nothing, and its correction leaves no harm."""

import pytest
from msgspec.structs import replace

from dws.balancer.core.clock import SAVE_S, Clock
from dws.catalog.catalog import Catalog
from dws.catalog.consistency import check_catalog
from dws.protocol.messages import ABSENT, Action, ObjectLock, Status, Step, View
from dws.protocol.temporary_pages import AUDIT_KEEP_S
from dws.stores.interface import Decision, SavedTime
from dws.tenancy.records import ENABLED, LifecycleRule, LockSettings
from tests.balancer.catalogs import WatchedRows
from tests.balancer.desk import page, record
from tests.balancer.history.bucket_desk import HOUR_S, YEAR_S, BucketDesk

DAY_S = 86_400
A = "/b/a"
LOCK = "/b/_dws-releases/turn"
THEN = 1e9
SAVED = SavedTime(THEN, THEN, 0.0)


def run(clock: Clock, errors_s: list[float], now: float) -> Clock:
    """Show `clock` the balancer's and then the web servers' clocks, which are off by `errors_s`."""
    clock.tick(THEN + now + errors_s[0], now)
    for server, error_s in enumerate(errors_s[1:]):
        clock.hear(server, THEN + now + error_s, now)
    clock.tick(THEN + now + errors_s[0], now)
    return clock


def started(errors_s: list[float], saved: SavedTime | None = SAVED) -> Clock:
    return run(Clock(saved, 0.0, 30 * DAY_S, 0), errors_s, 0)


@pytest.mark.parametrize(
    ("errors_s", "saved"),
    [
        ([YEAR_S, 0], SAVED),
        ([-YEAR_S, 0, 0], SAVED),
        ([600, 0, 0], SAVED),
        ([YEAR_S, YEAR_S, 0], SAVED),
        ([0, YEAR_S, YEAR_S], SAVED),
        ([YEAR_S, 0, 0], None),
        ([0, -YEAR_S, 0], None),
    ],
)
def test_balancer_follows_the_right_clock_for_ever(errors_s: list[float], saved: SavedTime | None) -> None:
    clock = started(errors_s, saved)
    for now in (0, 100 * DAY_S):
        assert run(clock, errors_s, now).bounds(now) == (THEN + now, THEN + now)


def test_tie_without_a_saved_time_ends_periods_by_the_earlier_clock() -> None:
    clock = run(started([YEAR_S, 0], None), [YEAR_S, 0], now := 100 * DAY_S)
    assert clock.bounds(now)[0] == THEN + now and clock.to_save(now) is None


@pytest.mark.parametrize(("gap_s", "doubted_s"), [(600, 0), (20 * HOUR_S, 2 * HOUR_S), (YEAR_S, 30 * DAY_S)])
def test_longer_downtime_is_doubted_for_longer(gap_s: float, doubted_s: float) -> None:
    assert started([gap_s, gap_s]).doubted_s(0) == doubted_s


def test_jump_back_after_a_long_downtime_shortens_no_period() -> None:
    clock = run(started([DAY_S, DAY_S]), [-YEAR_S, -YEAR_S], 5)
    assert clock.bounds(5) == (THEN + 5 - YEAR_S, THEN + 5 + DAY_S)


def test_clock_that_is_ahead_for_days_and_restarts_deletes_nothing() -> None:
    rules = (LifecycleRule(expire_s=90 * DAY_S),)
    bucket = BucketDesk(history_s=90 * DAY_S, versioning=ENABLED, object_lock=LockSettings(), lifecycle=rules)
    dropped, locked = bucket.put(A), bucket.put(A, ObjectLock("compliance", bucket.wall + 90 * DAY_S))
    bucket.revise(Step(Action.DELETE, A, dropped))
    bucket.put("/preview", keep_s=90 * DAY_S)
    for error_s in (YEAR_S, 0):
        bucket.restart(error_s)
        bucket.skip(14 * DAY_S)
    assert bucket.desk.version("/preview") and bucket.desk.version(A) and dropped in bucket.versions()
    assert "does not trust its clock" in bucket.revise(Step(Action.DELETE, A, locked)).text
    assert "the clock jumped ahead" in bucket.desk.get(Status()).clock
    bucket.skip(3 * DAY_S)
    assert not bucket.desk.version("/preview") and dropped not in bucket.versions()


def test_audit_entry_from_a_clock_that_is_behind_is_kept_for_its_whole_period() -> None:
    bucket, name = BucketDesk(), "/_dws/audit/entry"
    bucket.restart(-5 * YEAR_S)
    entry = replace(page(name, b""), condition=ABSENT, expires=int(bucket.wall) + AUDIT_KEEP_S)
    bucket._store(record(name, bucket.desk.reserve(next(bucket.numbers), entry).version, b""))
    bucket.desk.fsync()
    bucket.restart(5 * YEAR_S)
    bucket.skip(AUDIT_KEEP_S - DAY_S)
    assert bucket.desk.version(name)
    bucket.skip(2 * DAY_S)
    assert not bucket.desk.version(name)


def test_restart_of_an_idle_cluster_delays_nothing() -> None:
    bucket = BucketDesk()
    bucket.put(A, keep_s=100 * DAY_S + SAVE_S)
    bucket.skip(100 * DAY_S)
    bucket.restart(SAVE_S)
    bucket.run(0.3)
    assert not bucket.desk.version(A)


@pytest.mark.parametrize("error_s", [YEAR_S, -YEAR_S])
def test_short_expiries_work_while_the_clock_is_doubted(error_s: float) -> None:
    bucket = BucketDesk()
    bucket.restart(error_s)
    bucket.put(A, keep_s=10)
    bucket.skip(5)
    assert bucket.desk.version(A)
    bucket.skip(5)
    assert not bucket.desk.version(A)
    bucket.put(LOCK, keep_s=10)
    bucket.restart(-error_s)
    bucket.skip(60)
    assert not bucket.desk.version(LOCK)


@pytest.mark.parametrize("correction_s", [0, -YEAR_S])
def test_time_to_live_that_began_with_a_doubted_clock_survives_restarts(correction_s: float) -> None:
    bucket, rewritten = BucketDesk(), "/b/rewritten"
    bucket.restart(YEAR_S)
    for name in (A, rewritten):
        bucket.put(name, keep_s=10 * HOUR_S)
    for jump_s in (correction_s, 0, 0):
        bucket.restart(jump_s, WatchedRows(bucket.desk.balancer.catalog))
        bucket.skip(3 * HOUR_S)
    bucket.put(rewritten, keep_s=DAY_S)
    assert bucket.desk.version(A)
    bucket.skip(HOUR_S)
    assert not bucket.desk.version(A) and bucket.desk.version(rewritten)


def test_follower_keeps_a_timer_through_a_change_of_tags_and_runs_it_when_it_leads() -> None:
    catalog, puts = Catalog(), [replace(record(A, 1), expires=int(THEN))]
    catalog.apply(Decision(1, bytes(16), 1, puts, [], 0.0, timers={int(THEN): 10.0}), (), 100)
    catalog.apply(Decision(2, bytes(16), 2, puts, [], 0.0), (), 200)
    catalog.expiries.resume_timers(500)
    assert [catalog.expiries.ended_timers(now, 1) for now in (509, 510)] == [[], [A]]


@pytest.mark.parametrize("restarts", [False, True])
def test_corrected_clock_moves_revisions_to_their_true_times(restarts: bool) -> None:
    bucket, times = BucketDesk(history_s=DAY_S), {}
    for error_s in (0, YEAR_S, YEAR_S):
        if len(times) == 1:
            bucket.restart(error_s)
        times[bucket.put(A)] = bucket.wall - error_s + 10
        bucket.skip(HOUR_S)
    if restarts:
        bucket.restart(-YEAR_S)
    else:
        bucket.desk.wall_offset_s -= YEAR_S
    bucket.run(0.5)
    check_catalog(bucket.desk.balancer.catalog)
    bucket.restart()
    assert [bucket.entries(View.AT, at=at)[0].version for at in times.values()] == list(times)
    bucket.skip(DAY_S)
    assert bucket.versions() == [max(times)]


def test_correction_after_two_wrong_clocks_ends_no_period_early() -> None:
    bucket = BucketDesk(history_s=DAY_S)
    for _ in range(2):
        bucket.restart(YEAR_S)
        bucket.put(A)
        bucket.put(A)
    bucket.restart(-2 * YEAR_S)
    bucket.skip(HOUR_S / 2)
    assert [each.revision.since < bucket.wall for each in bucket.entries()] == [True] * 4


def test_clock_that_stays_behind_changes_no_revision() -> None:
    bucket = BucketDesk(history_s=DAY_S)
    bucket.put(A)
    before = bucket.entries()
    bucket.restart(-YEAR_S)
    bucket.skip(2 * HOUR_S)
    assert bucket.entries() == before
