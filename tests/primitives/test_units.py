"""Durations and sizes as people type them."""

import pytest

from dws.cli.output import duration_text
from dws.primitives.plurals import counted
from dws.primitives.units import bytes_text, parse_duration, parse_size
from loadgen.sizes import count_of


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("90", 90), (" .5 ", 0.5), ("1e-05", 1e-5), ("1,000", 1000), ("50ms", 0.05), ("50 µs", 5e-5),
        ("1H 30Min", 5400), ("1m30s", 90), ("2 weeks", 1_209_600), ("inf", float("inf")),
    ],
)  # fmt: skip
def test_parse_duration_accepts_numbers_units_and_combinations(text: str, seconds: float) -> None:
    assert parse_duration(text) == pytest.approx(seconds)


@pytest.mark.parametrize("text", ["", "s", "-1", "nan", "1,5", "1h30", "3 months", "1" * 10_000 + "!"])
def test_parse_duration_refuses_invalid_durations(text: str) -> None:
    with pytest.raises(ValueError, match="is not a duration"):
        parse_duration(text)


@pytest.mark.parametrize("text", ["1y6m", "1 year 6 M", "6m15d", "0,500", "0,500s", "1,500h"])
def test_ambiguous_durations_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match="ambiguous"):
        parse_duration(text)


@pytest.mark.parametrize("text", ["0,500G", "1,500G", "1,5 GiB", "0,500", "500.000"])
def test_ambiguous_sizes_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match="ambiguous"):
        parse_size(text)


def test_ambiguous_counts_are_refused() -> None:
    assert [count_of(text) for text in ("0,500", "1,500k", "1,500")] == [None, None, 1500]


def test_clear_commas_and_minutes_are_accepted() -> None:
    assert [parse_size(text) for text in ("4,096", "1,000.0 kB", "1,000,000kB")] == [4096, 10**6, 10**9]
    assert parse_duration("1y6min") == parse_duration("365d6m")


def test_an_infinite_size_is_refused() -> None:
    with pytest.raises(ValueError, match="too large"):
        parse_size("9" * 400)


def test_size_with_a_fraction_is_exact():
    sizes = {"8.2GB": 8_200_000_000, "4.1MB": 4_100_000, ".5K": 512, "2.GB": 2 * 10**9, "1.0001K": 1024}
    assert {text: parse_size(text) for text in sizes} == sizes


def test_value_that_rounds_up_to_the_next_unit_is_shown_in_that_unit():
    assert [duration_text(it) for it in (0.0009996, 0.9994, 0.9996)] == ["1 ms", "999 ms", "1 s"]
    assert [bytes_text(it) for it in (1023, 2**20 - 1)] == ["1023 B", "1.0 MiB"]


def test_final_y_becomes_ies_only_after_a_consonant():
    assert [counted(2, it) for it in ("access key", "day", "copy")] == ["2 access keys", "2 days", "2 copies"]
