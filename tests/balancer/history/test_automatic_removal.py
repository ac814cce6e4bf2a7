"""From when lifecycle rules count, and which pages automatic expiry must remove last."""

import pytest

from dws.catalog.consistency import check_catalog
from dws.protocol.messages import View
from dws.protocol.names import RESERVATIONS_PREFIX
from dws.tenancy.records import LifecycleRule
from tests.balancer.history.bucket_desk import HOUR_S, BucketDesk

HOURLY = (LifecycleRule(expire_s=HOUR_S),)
HEADERS = "/b/_headers"


def test_unknown_age_starts_with_the_rule_and_survives_a_restart() -> None:
    bucket = BucketDesk()
    bucket.put("/b/a")
    bucket.configure(history_s=HOUR_S)
    before_rule = bucket.wall
    bucket.skip(2 * HOUR_S)
    bucket.configure(history_s=HOUR_S, lifecycle=HOURLY)
    bucket.run(0.5)
    bucket.skip(HOUR_S - 200)
    bucket.restart()
    assert bucket.desk.version("/b/a") and not bucket.entries(View.CHANGED, at=before_rule)
    bucket.skip(400)
    assert not bucket.desk.version("/b/a")


@pytest.mark.parametrize(
    ("guard", "page", "keep_s"),
    [
        (HEADERS, "/b/deep/a", 0),
        (HEADERS, "/b/deep/a", HOUR_S),
        (HEADERS, "/b/site/_dws-releases/state", HOUR_S),
        ("/_headers", "/b/a", HOUR_S),
        ("/b/_dws-releases/state", "/b/a", HOUR_S),
        (f"{RESERVATIONS_PREFIX}b", "/b/a", HOUR_S),
    ],
)
def test_guard_expires_only_after_its_pages(guard: str, page: str, keep_s: float) -> None:
    bucket = BucketDesk(lifecycle=() if keep_s else HOURLY)
    bucket.put(guard, keep_s=keep_s)
    bucket.skip(HOUR_S - 200)
    bucket.put(page, keep_s=keep_s)
    bucket.skip(400)
    assert bucket.desk.version(guard) and bucket.desk.version(page)
    bucket.skip(HOUR_S)
    bucket.skip(600)
    assert not bucket.desk.version(guard) and not bucket.desk.version(page)
    check_catalog(bucket.desk.balancer.catalog)


def test_guard_waits_for_a_page_that_is_being_written() -> None:
    bucket = BucketDesk()
    bucket.put(HEADERS, keep_s=1)
    bucket.upload("/b/a")
    bucket.desk.wait(4)
    bucket.desk.fsync()
    assert bucket.desk.version(HEADERS) and bucket.desk.version("/b/a")
