"""Lengths of time as people type them after --keep."""

import click
import pytest

from dws.cli.files.uploads import put
from dws.cli.program import program
from dws.cli.tenancy.token import token
from tests.support.command_line import root_context


def keep_s(text: str) -> float:
    return put.make_context("put", ["file", f"--keep={text}"], root_context(program)).params["keep_s"]


@pytest.mark.parametrize(
    ("text", "hours"),
    [("30d", 720), (" 30 Days ", 720), ("2w", 336), ("1h 30m", 1.5), ("1.5H", 1.5), ("30MIN", 0.5)],
)
def test_keep_option_accepts_durations_with_units(text: str, hours: float) -> None:
    assert keep_s(text) == hours * 3600


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("30", "no unit"), ("3M", "months"), ("1 month", "months"), ("0d", "at least"), ("101y", "100 years"),
        ("-1d", "not a duration"), ("", "not a duration"), ("1h30", "not a duration"),
        ("1,5d", "not a duration"),
    ],
)  # fmt: skip
def test_keep_option_rejects_ambiguous_or_invalid_durations(text: str, why: str) -> None:
    with pytest.raises(click.BadParameter, match=why):
        keep_s(text)


@pytest.mark.parametrize(("text", "days"), [("1y", 366), ("7 years", 2557), ("1y1d", 367), ("100y", 36_500)])
def test_years_include_their_leap_days(text: str, days: int) -> None:
    assert keep_s(text) == days * 86_400


def test_the_months_of_a_token_are_not_read_as_minutes() -> None:
    with pytest.raises(click.BadParameter, match="months"):
        token.make_context("token", ["--for", "3M"], root_context(program))
