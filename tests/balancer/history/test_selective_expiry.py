"""The balancer applies lifecycle rules that filter by tag or size, or keep the newest versions."""

import pytest

from dws.protocol.messages import (
    Action,
    ObjectLock,
    Revise,
    Step,
    View,
)
from dws.tenancy.records import ENABLED, LifecycleRule, LockSettings
from tests.balancer.desk import batch_id
from tests.balancer.history.bucket_desk import HOUR_S, BucketDesk

A = "/b/a"
TAGS = (("k", "v"),)
TAGGED = (LifecycleRule(expire_s=HOUR_S, tags=TAGS),)


def put_tagged(bucket: BucketDesk, name: str) -> int:
    version = bucket.put(name)
    assert bucket.code_of(Step(Action.TAG, name, tags="k=v")) == "visible"
    return version


def test_tagged_page_expires_into_the_history_and_a_needed_guard_stays() -> None:
    bucket = BucketDesk(lifecycle=TAGGED, history_s=9 * HOUR_S)
    guard, tagged, other = put_tagged(bucket, "/b/_headers"), put_tagged(bucket, A), bucket.put("/b/other")
    bucket.restart()
    bucket.skip(2 * HOUR_S)
    assert bucket.versions(View.LISTED) == [guard, other]
    assert tagged in bucket.versions()


def test_page_does_not_expire_while_the_removal_of_its_tag_is_pending() -> None:
    bucket = BucketDesk(lifecycle=(LifecycleRule(expire_s=2, tags=TAGS),))
    desk, version = bucket.desk, put_tagged(bucket, A)
    put_tagged(bucket, "/b/other")
    desk.ask(Revise(batch_id(99), desk.epoch, [Step(Action.TAG, A)], 30.0, desk.balancer.decisions.handed))
    desk.wait(4)
    bucket.run(2)
    assert bucket.versions() == [version]


@pytest.mark.parametrize("age_s", [0, HOUR_S])
def test_newest_and_locked_versions_stay_and_markers_do_not_count(age_s: int) -> None:
    rule = LifecycleRule(noncurrent_s=age_s, keep_noncurrent=2)
    bucket = BucketDesk(versioning=ENABLED, object_lock=LockSettings(), lifecycle=(rule,))
    held = bucket.put(A, ObjectLock(legal_hold=True))
    first, second, third = (bucket.put(A) for _ in range(3))
    bucket.remove(A)
    current = bucket.put(A)
    bucket.skip(200)
    assert (first in bucket.versions()) == bool(age_s)
    bucket.skip(HOUR_S)
    assert bucket.versions() == [current, third, second, held]


def test_noncurrent_version_is_selected_by_its_own_tags() -> None:
    bucket = BucketDesk(versioning=ENABLED, lifecycle=(LifecycleRule(keep_noncurrent=1, tags=TAGS),))
    oldest, _, tagged, newer = bucket.put(A), put_tagged(bucket, A), put_tagged(bucket, A), bucket.put(A)
    current = put_tagged(bucket, A)
    bucket.skip(200)
    assert bucket.versions() == [current, newer, tagged, oldest]
