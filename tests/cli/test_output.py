"""Figures as people read them."""

import pytest

from dws.cli import exits, output
from dws.errors import Refused


@pytest.mark.parametrize(
    ("count", "text"),
    [(0, "0 B"), (1023, "1023 B"), (1536, "1.5 KiB"), (10 << 30, "10.0 GiB"), (3 << 50, "3,072.0 TiB")],
)
def test_byte_counts_are_formatted_with_binary_units(count: int, text: str) -> None:
    assert output.bytes_text(count) == text


def test_control_characters_never_reach_the_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    def fail() -> None:
        raise Refused("/a\r\n\x1b:\n  details")

    output.data("/a\r\x1b\x9b\nnext")
    output.warn("/a\ndws: fake")
    exits.guarded(fail)
    printed = capsys.readouterr()
    assert printed.out == "/a\\r\\x1b\\x9b\nnext\n"
    assert printed.err == "dws: warning: /a\\ndws: fake\ndws: error: /a\\r\\n\\x1b:\n  details\n"
