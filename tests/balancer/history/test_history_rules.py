"""What a bucket's history keeps, for how long, and what Object Lock and lifecycle rules allow."""

from typing import Any

import pytest

from dws.catalog.consistency import check_catalog
from dws.protocol.limits import PERIODS_MAX
from dws.protocol.messages import (
    NULL_VERSION,
    Action,
    List,
    Locate,
    ObjectLock,
    Revise,
    Stat,
    Status,
    Step,
    Usage,
    Versions,
    View,
)
from dws.protocol.roles import admin_only_change
from dws.tenancy.records import ENABLED, FOREVER, LifecycleRule, LockSettings
from tests.balancer.desk import batch_id
from tests.balancer.history.bucket_desk import HOUR_S, YEAR_S, BucketDesk

A = "/b/a"
LOCKABLE: dict[str, Any] = {"versioning": ENABLED, "object_lock": LockSettings()}


def test_a_kept_version_is_found_only_by_its_version() -> None:
    bucket = BucketDesk(history_s=HOUR_S)
    first, desk = bucket.put(A), bucket.desk
    bucket.remove(A)
    assert desk.get(Locate([A])).pages == [None] and desk.get(Stat([A])).pages == [None]
    assert desk.get(List("/b/", "", 10)).records == []
    located = desk.get(Locate([A], versions=[first], with_records=True))
    assert (located.pages[0][0], len(located.pages[0][4]), located.records[0].name) == (first, 2, A)
    usage, status = desk.get(Usage(["b"])).folders[0], desk.get(Status())
    assert (usage.pages, usage.kept_versions, usage.kept_bytes) == (0, 1, 5)
    assert (status.pages, status.kept_versions, status.kept_bytes) == (1, 1, 5)  # the page is the bucket's


@pytest.mark.parametrize("name", ["/other/a", "/b/_dws-releases/turn", "/_dws/s3/parts/b/upload/1"])
def test_internal_pages_and_pages_outside_the_bucket_have_no_history(name: str) -> None:
    bucket = BucketDesk(history_s=HOUR_S)
    bucket.put(name)
    bucket.put(name)
    bucket.remove(name)
    assert not (bucket.desk.balancer.catalog.totals.revisions or bucket.desk.store.history)


def test_a_version_leaves_the_disks_when_its_period_ends_and_not_before() -> None:
    bucket = BucketDesk(history_s=HOUR_S)
    first, second = bucket.put(A), bucket.put(A)
    bucket.skip(HOUR_S - 20)
    bucket.run(10)
    assert bucket.versions() == [second, first] and len(bucket.copies_of(A, first)) == 2
    bucket.run(20)
    assert bucket.versions() == [second] and not bucket.copies_of(A, first)


@pytest.mark.parametrize(
    ("history_s", "is_kept"), [(FOREVER, True), (3 * HOUR_S, True), (60, False), (0, False)]
)
def test_a_new_period_applies_to_versions_that_are_already_kept(history_s: int, is_kept: bool) -> None:
    bucket = BucketDesk(history_s=HOUR_S)
    first, _ = bucket.put(A), bucket.put(A)
    bucket.configure(history_s=history_s)
    bucket.skip(2 * HOUR_S if is_kept else 100)
    assert (first in bucket.versions()) == is_kept


def test_kept_versions_are_repaired_and_their_surplus_is_deleted() -> None:
    bucket = BucketDesk(servers=3, history_s=HOUR_S)
    versions = [bucket.put(A) for _ in range(3)]
    desk = bucket.desk
    desk.die(desk.figures["web-1"])
    bucket.run(3)
    assert [bucket.copies_of(A, each) for each in versions] == [["web-2", "web-3"]] * 3
    desk.silent.clear()
    desk.rejoin(desk.figures["web-1"])
    bucket.run(15)
    assert [len(bucket.copies_of(A, each)) for each in versions] == [2, 2, 2]
    check_catalog(desk.balancer.catalog)


def test_a_write_waits_for_the_pending_write_that_it_replaces() -> None:
    bucket = BucketDesk(history_s=HOUR_S)
    first, second, other = bucket.upload(A), bucket.upload(A), bucket.upload("/b/other")
    assert [each.version for each in bucket.desk.handed] == [first, other]
    bucket.desk.fsync()
    bucket.desk.fsync()
    assert bucket.versions() == [second, first, other]


def test_an_expired_page_is_kept_and_comes_back_without_its_expiry() -> None:
    bucket = BucketDesk(history_s=HOUR_S)
    soon, late = bucket.put(A, keep_s=5), bucket.put("/b/late", keep_s=600)
    expires = bucket.desk.balancer.catalog.pages["/b/late"].expires
    bucket.remove("/b/late")
    bucket.run(8)
    assert bucket.desk.version(A) == 0
    bucket.revise(Step(Action.RESTORE, A, soon), Step(Action.RESTORE, "/b/late", late))
    bucket.restart()
    assert [each.record.expires for each in bucket.entries()] == [0, expires]


def test_a_flood_of_restores_does_not_erase_the_time_before_it() -> None:
    bucket = BucketDesk(history_s=HOUR_S)
    good, good_at = bucket.put(A), bucket.wall
    bucket.run(0.1)
    bad = bucket.put(A)
    for version in [good, bad] * 2 * PERIODS_MAX:
        bucket.run(0.1)
        bucket.revise(Step(Action.RESTORE, A, version))
    [then] = bucket.entries(View.AT, at=good_at)
    assert then.version == good and len(then.revision.earlier) == PERIODS_MAX


@pytest.mark.parametrize("error_s", [YEAR_S, -YEAR_S])
@pytest.mark.parametrize("restarts", [0, 1, 2])
def test_a_clock_that_is_wrong_for_a_minute_loses_nothing(error_s: int, restarts: int) -> None:
    bucket = BucketDesk(
        history_s=HOUR_S, lifecycle=(LifecycleRule(expire_s=86_400, noncurrent_s=60),), **LOCKABLE
    )
    locked = bucket.put(A, ObjectLock("compliance", bucket.wall + HOUR_S))
    dropped, current = bucket.put("/b/c"), bucket.put("/b/c")
    bucket.revise(Step(Action.DELETE, "/b/c", dropped))
    if restarts:
        bucket.restart(error_s)
    else:
        bucket.desk.wall_offset_s += error_s
    bucket.skip(30)
    meanwhile = bucket.put("/b/d")
    bucket.revise(Step(Action.DELETE, "/b/d", meanwhile))
    if restarts == 2:
        bucket.restart()
    assert bucket.code_of(Step(Action.DELETE, A, locked)) == "locked"
    bucket.skip(30)
    bucket.desk.wall_offset_s -= error_s
    bucket.skip(HOUR_S - 600)
    assert bucket.versions() == [locked, current, dropped, meanwhile]
    assert (bucket.desk.version(A), bucket.desk.version("/b/c")) == (locked, current)


@pytest.mark.parametrize(
    ("lock", "action", "wanted", "bypass", "code"),
    [
        (("compliance", 100), Action.DELETE, None, True, "locked"),
        (("compliance", 100), Action.PURGE, None, True, "locked"),
        (("compliance", 100), Action.RETAIN, ("compliance", 99), True, "locked"),
        (("compliance", 100), Action.RETAIN, ("governance", 200), True, "locked"),
        (("compliance", 100), Action.RETAIN, ("compliance", 101), False, "visible"),
        (("compliance", -1), Action.DELETE, None, False, "visible"),
        (("compliance", -1), Action.RETAIN, ("governance", 5), False, "visible"),
        (("governance", 100), Action.DELETE, None, False, "locked"),
        (("governance", 100), Action.DELETE, None, True, "visible"),
        (("governance", 100), Action.PURGE, None, False, "locked"),
        (("governance", 100), Action.PURGE, None, True, "visible"),
        (("governance", 100), Action.RETAIN, ("compliance", 100), False, "locked"),
        (("governance", 100), Action.RETAIN, ("governance", 1), True, "visible"),
        (("governance", 100), Action.RETAIN, ("forever", 200), False, "bad-request"),
        (("governance", -1, True), Action.DELETE, None, True, "locked"),
        (("governance", -1, True), Action.PURGE, None, True, "locked"),
        (("compliance", 100), Action.RESTORE, None, False, "visible"),
    ],
)
def test_object_lock_allows_or_refuses_actions_by_mode_and_bypass(
    lock: Any, action: Action, wanted: Any, bypass: bool, code: str
) -> None:
    bucket = BucketDesk(**LOCKABLE)

    def from_now(mode: str, seconds: float, legal_hold: bool = False) -> ObjectLock:
        return ObjectLock(mode, bucket.wall + seconds, legal_hold)

    version = bucket.put(A, from_now(*lock))
    bucket.put(A)
    step = Step(action, A, version, lock=from_now(*wanted) if wanted else ObjectLock())
    assert bucket.code_of(step, bypass=bypass) == code
    assert (version in bucket.versions()) == (code != "visible" or action in (Action.RETAIN, Action.RESTORE))


def test_a_refused_step_cancels_the_others() -> None:
    bucket = BucketDesk(**LOCKABLE)
    free, held = bucket.put("/b/free"), bucket.put(A, ObjectLock(legal_hold=True))
    assert bucket.code_of(Step(Action.DELETE, "/b/free", free), Step(Action.DELETE, A, held)) == "locked"
    assert bucket.versions() == [held, free]


def test_a_locked_version_outlasts_expiry_lifecycle_and_the_loss_of_the_settings() -> None:
    rule = LifecycleRule(expire_s=2, noncurrent_s=1)
    bucket = BucketDesk(versioning=ENABLED, object_lock=LockSettings("compliance", 60), lifecycle=(rule,))
    expired, aged = bucket.put(A, keep_s=1), bucket.put("/b/aged")
    bucket.run(10)
    assert (bucket.desk.version(A), bucket.desk.version("/b/aged")) == (0, 0)
    replaced = bucket.put("/b/replaced")
    bucket.configure()
    newest = bucket.put("/b/replaced")
    assert bucket.versions() == [expired, aged, newest, replaced]
    bucket.configure(versioning=ENABLED, lifecycle=(rule,))
    bucket.skip(60)
    bucket.run(8)
    assert bucket.entries(View.LISTED) == []


def test_lifecycle_rules_keep_to_their_prefix_and_go_through_the_history() -> None:
    rules = (LifecycleRule(prefix="logs/", expire_s=48), LifecycleRule(is_enabled=False, expire_s=1))
    bucket = BucketDesk(history_s=HOUR_S, lifecycle=rules)
    names = ["/b/logs/1", "/b/logs-2", "/b/logs/_dws-releases/state", "/c/logs/1"]
    versions = [bucket.put(name) for name in names]
    bucket.skip(40)
    assert [*map(bucket.desk.version, names)] == versions
    bucket.skip(10)
    assert [*map(bucket.desk.version, names)] == [0, *versions[1:]]
    bucket.revise(Step(Action.RESTORE, names[0], versions[0]))
    bucket.skip(40)
    assert bucket.desk.version(names[0]) == versions[0]


def test_a_client_that_deletes_the_versions_that_it_lists_misses_none() -> None:
    bucket = BucketDesk(history_s=HOUR_S, versioning=ENABLED)
    versions = [bucket.put(A) for _ in range(7)]
    request, deleted = Versions("/b/", View.LISTED, 2), []
    bucket.entries()
    while True:
        bucket.run(0.1)
        reply = bucket.desk.get(request)
        deleted += [each.version for each in reply.versions]
        bucket.revise(*(Step(Action.DELETE, A, each.version) for each in reply.versions))
        if not reply.more:
            break
        request = Versions("/b/", View.LISTED, 2, reply.after, reply.after_version)
    assert deleted == versions[::-1] and sorted(bucket.versions()) == versions


@pytest.mark.parametrize(
    ("steps", "code"),
    [
        ([Step(Action.RESTORE, A, 99)], "not-found"),
        ([Step(Action.RESTORE, A, 99), Step(Action.REMOVE, A)], "bad-request"),
        ([Step(Action.PURGE, A)], "bad-request"),
        ([Step(Action.HOLD, A, lock=ObjectLock(legal_hold=True))], "refused"),
        ([Step(Action.REMOVE, "/_dws/config/buckets/b")], "bad-request"),
        ([Step(Action.DELETE, "/_dws/audit/1", NULL_VERSION)], "bad-request"),
        ([Step(Action.REMOVE, "/b/a\0001")], "bad-name"),
        ([Step(Action.CHECK, "/b/fence", condition=5), Step(Action.REMOVE, A)], "conflict"),
        ([Step(Action.DELETE, A, 99), Step(Action.PURGE, A, 98)], "visible"),
    ],
)
def test_invalid_or_no_op_steps_leave_the_current_version_unchanged(steps: list[Step], code: str) -> None:
    bucket = BucketDesk(history_s=HOUR_S)
    version = bucket.put(A)
    assert bucket.code_of(*steps) == code and bucket.desk.version(A) == version


@pytest.mark.parametrize(
    ("step", "bypass", "needs_admin"),
    [
        (Step(Action.PURGE, A, 1), False, True),
        (Step(Action.HOLD, A), False, True),
        (Step(Action.DELETE, A, 1), True, True),
        (Step(Action.HOLD, A, lock=ObjectLock(legal_hold=True)), False, False),
        (Step(Action.DELETE, A, 1), False, False),
        (Step(Action.RESTORE, A, 1), False, False),
    ],
)
def test_purge_hold_release_and_bypass_require_the_admin_role(
    step: Step, bypass: bool, needs_admin: bool
) -> None:
    assert bool(admin_only_change(Revise(batch_id(1), 1, [step], 1.0, 0, bypass))) == needs_admin
