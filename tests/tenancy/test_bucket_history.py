"""Default retentions in calendar years, and the prefixes of lifecycle rules."""

from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from dws.errors import BadRequest
from dws.protocol.limits import TIME_MAX
from dws.protocol.messages import COMPLIANCE
from dws.tenancy.bucket_history import HistoryChange, changed
from dws.tenancy.records import Bucket, LifecycleRule, LockSettings

DAY_S = 86_400
YEAR = LockSettings.for_years(COMPLIANCE, 1)


def noon(day: str) -> float:
    return datetime.fromisoformat(day).replace(hour=12, tzinfo=UTC).timestamp()


@pytest.mark.parametrize(
    ("lock", "start", "end"),
    [
        (YEAR, "2026-06-01", "2027-06-01"),
        (YEAR, "2027-06-01", "2028-06-01"),
        (YEAR, "2028-02-29", "2029-03-01"),
        (LockSettings.for_years(COMPLIANCE, 100), "2026-06-01", "2126-06-01"),
        (LockSettings(COMPLIANCE, 365 * DAY_S), "2027-06-01", "2028-05-31"),
        (replace(YEAR, retain_s=375 * DAY_S), "2026-06-01", "2027-06-11"),
    ],
)
def test_a_default_retention_ends_on_the_promised_date(lock: LockSettings, start: str, end: str) -> None:
    stored = changed(Bucket("shop"), HistoryChange(object_lock=lock), {}, 0).object_lock
    assert stored.retain_until(noon(start)) == noon(end)


@given(st.integers(0, TIME_MAX), st.integers(1, 100))
def test_retention_in_seconds_is_never_shorter_than_in_calendar_years(at: int, years: int) -> None:
    lock = LockSettings.for_years(COMPLIANCE, years)
    assert 0 <= at + lock.retain_s - lock.retain_until(at) <= 2 * DAY_S


def test_a_stored_year_of_mean_length_is_only_ever_extended() -> None:
    lock = LockSettings(COMPLIANCE, int(365.25 * DAY_S))
    assert lock.calendar_years == 1
    assert lock.retain_until(noon("2027-06-01")) == noon("2028-06-01")
    assert lock.retain_until(noon("2026-06-01")) == noon("2026-06-01") + lock.retain_s


@pytest.mark.parametrize("prefix", ["logs/*", "*.gz", "./logs/", "s3://shop/logs/", "/logs/", "a//", "a\r"])
def test_a_prefix_that_cannot_match_is_refused_unless_it_is_stored(prefix: str) -> None:
    rule = LifecycleRule(prefix=prefix, expire_s=DAY_S)
    change = HistoryChange(lifecycle=(rule, LifecycleRule(prefix="logs/.", expire_s=DAY_S)))
    with pytest.raises(BadRequest, match="such as logs/"):
        changed(Bucket("shop"), change, {}, 0)
    assert changed(Bucket("shop", lifecycle=(rule,)), change, {}, 0).lifecycle == change.lifecycle
