"""The encoding of values."""

import pytest

from patterns.easy.values import pack, unpack


@pytest.mark.parametrize("last", ["x", "\x7f", '"', "\\", "\0", "\x1f", "\udcff"], ids=ascii)
def test_long_text_is_unchanged_with_and_without_escapes(last: str) -> None:
    text = "x" * (64 << 10) + last
    assert unpack(pack([text])) == [text]
