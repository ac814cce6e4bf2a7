"""Figures as people read them."""

import pytest

from dws.cli import output


@pytest.mark.parametrize(
    ("count", "text"),
    [(0, "0 B"), (1023, "1023 B"), (1536, "1.5 KiB"), (10 << 30, "10.0 GiB"), (3 << 50, "3,072.0 TiB")],
)
def test_byte_counts_are_formatted_with_binary_units(count: int, text: str) -> None:
    assert output.bytes_text(count) == text
