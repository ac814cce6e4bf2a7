"""Points in time as people type them after --at and --to."""

import time
from collections.abc import Iterator
from datetime import datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dws.cli import output, times
from dws.settings.moments import moment_text, parse_moment
from dws.tenancy import audit

NOW = datetime.fromisoformat("2026-12-26T12:00:00Z").timestamp()


@pytest.fixture(scope="module", autouse=True)
def in_berlin() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "utc"),
    [
        ("now", "2026-12-26 12:00"), ("10m", "2026-12-26 11:50"), (" 2h  ago ", "2026-12-26 10:00"),
        ("1 day 30 Minutes AGO", "2026-12-25 11:30"), ("1.5h", "2026-12-26 10:30"),
        ("2026-12-24 18:00", "2026-12-24 17:00"), ("2026-7-4 8:00", "2026-07-04 06:00"),
        ("2026-12-24T18:00:05.25Z", "2026-12-24 18:00:05.25"), ("2026-12-24 18:00 utc", "2026-12-24 18:00"),
        ("2026-12-24 18:00:05,123456789+00:00", "2026-12-24 18:00:05.123456"),
        ("2026-12-24 18:00 -0330", "2026-12-24 21:30"), ("2026-12-24 18:00 UTC+2", "2026-12-24 16:00"),
        ("2026-12-24 18:00 america/new_york", "2026-12-24 23:00"), ("2026-12-24", "2026-12-23 23:00"),
        ("2026-12-24 UTC", "2026-12-24 00:00"), ("9:30", "2026-12-26 08:30"),
        ("yesterday", "2026-12-24 23:00"), ("Yesterday 18:00", "2026-12-25 17:00"),
        ("00:30 Pacific/Auckland", "2026-12-26 11:30"), ("2026-10-25 02:30+01:00", "2026-10-25 01:30"),
        ("2026-09-06 America/Santiago", "2026-09-06 04:00"), ("@86400.5", "1970-01-02 00:00:00.5"),
        ("before 2026-12-24 18:00Z", "2026-12-24 17:59:59.999999"),
    ],
)  # fmt: skip
def test_parse_moment_accepts_relative_and_absolute_times(text: str, utc: str) -> None:
    assert parse_moment(text, NOW) == datetime.fromisoformat(f"{utc}Z").timestamp()


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("10", "no unit"), ("20261224", "no unit"), ("3M", "months"), ("2 months ago", "months"),
        ("", "not a time"), ("before", "not a time"), ("-5m", "not a time"), ("monday", "not a time"),
        ("12/11/2026", "not a time"), ("1h30", "not a time"), ("2026-12-24 18", "not a time"),
        ("2026-02-30", "not a valid time"), ("25:00", "not a valid time"), ("6:00 pm", "24-hour"),
        ("18:00", "yesterday 18:00"), ("9:00 CST", "ambiguous time zone"), ("9:00 +25:00", "time zone"),
        ("2026-03-29 02:30", "does not exist"), ("2026-10-25 02:30", r"twice.*\+02:00 or .*\+01:00"),
        ("2026-11-01 01:30 America/New_York", "twice"), ("1969-01-01", "1970"), ("0001-01-01", "0001"),
        ("99999999999999y", "out of range"), ("9999y", "out of range|year must be in"),
    ],
)  # fmt: skip
def test_an_unclear_time_is_refused_with_its_cause(text: str, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        parse_moment(text, NOW)


@pytest.mark.parametrize(
    "show", [output.time_text, audit.time_text, moment_text, lambda _: "20261226T120000Z"]
)
def test_every_option_reads_a_printed_time_as_the_same_moment(show) -> None:
    text = show(NOW)
    assert times.moment(text) == times.utc_moment(text) == NOW
    assert datetime.fromisoformat(times.backup_time(text)).timestamp() == NOW


@given(st.floats(min_value=1e9, max_value=4e9))
def test_printed_time_and_its_before_form_enclose_the_timestamp(at: float) -> None:
    text = moment_text(at)
    after, before = parse_moment(text, NOW), parse_moment(f"before {text}", NOW)
    assert at - 2e-6 < before < at <= after < at + 2e-6
    assert moment_text(after) == text
