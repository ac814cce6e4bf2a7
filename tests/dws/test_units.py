"""Durations as people type them. Sizes are tested with the settings."""

import pytest

from dws.units import parse_duration


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("90", 90), (" .5 ", 0.5), ("1e-05", 1e-5), ("1,000", 1000), ("50ms", 0.05), ("50 µs", 5e-5),
        ("1H 30Min", 5400), ("1m30s", 90), ("2 weeks", 1_209_600), ("inf", float("inf")),
    ],
)  # fmt: skip
def test_durations(text: str, seconds: float) -> None:
    assert parse_duration(text) == pytest.approx(seconds)


@pytest.mark.parametrize("text", ["", "s", "-1", "nan", "1,5", "1h30", "3 months", "1" * 10_000 + "!"])
def test_invalid_durations(text: str) -> None:
    with pytest.raises(ValueError, match="is not a duration"):
        parse_duration(text)
