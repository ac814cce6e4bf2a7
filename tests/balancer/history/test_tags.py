"""Changing the tags of a version changes nothing else."""

import pytest

from dws.protocol.extras import TAGS
from dws.protocol.messages import Action, ObjectLock, Step, View
from dws.tenancy.records import ENABLED, LockSettings
from tests.balancer.history.bucket_desk import HOUR_S, BucketDesk

A = "/b/a"


def tags(bucket: BucketDesk) -> dict[int, str | None]:
    return {it.version: it.record.extra.get(TAGS) for it in bucket.entries(View.ALL)}


@pytest.mark.parametrize("settings", [{}, {"history_s": HOUR_S}])
def test_tagging_preserves_the_version_replicas_and_expiry(settings: dict) -> None:
    bucket = BucketDesk(**settings)
    version = bucket.put(A, keep_s=HOUR_S)
    before = bucket.desk.balancer.catalog.pages[A]
    assert bucket.code_of(Step(Action.TAG, A, tags="k=v")) == "visible"
    bucket.restart()
    assert tags(bucket) == {version: "k=v"}
    assert bucket.code_of(Step(Action.TAG, A, version)) == "visible"
    assert bucket.desk.balancer.catalog.pages[A] == before


def test_a_kept_and_locked_version_has_tags_of_its_own() -> None:
    bucket = BucketDesk(versioning=ENABLED, object_lock=LockSettings())
    old, new = bucket.put(A, ObjectLock(legal_hold=True)), bucket.put(A)
    assert bucket.code_of(Step(Action.TAG, A, old, tags="k=old")) == "visible"
    assert tags(bucket) == {new: None, old: "k=old"}
    bucket.restart()
    assert bucket.code_of(Step(Action.RESTORE, A, old)) == "visible"
    assert tags(bucket) == {old: "k=old", new: None}


def test_invalid_tag_steps_are_refused_and_change_no_tags() -> None:
    bucket = BucketDesk(history_s=HOUR_S)
    dropped, current = bucket.put(A), bucket.put(A)
    assert bucket.code_of(Step(Action.TAG, A, dropped, tags="k=v")) == "not-found"
    assert bucket.code_of(Step(Action.TAG, "/b/none", tags="k=v")) == "not-found"
    assert bucket.code_of(Step(Action.TAG, A, tags="k" * 4_096)) == "over-bound"
    assert bucket.code_of(Step(Action.TAG, A, tags="k=v"), Step(Action.REMOVE, A)) == "bad-request"
    assert bucket.code_of(Step(Action.TAG, "/_dws/config/buckets/b", tags="k=v")) == "bad-request"
    assert tags(bucket) == {current: None, dropped: None}
