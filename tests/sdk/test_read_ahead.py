"""How far a seekable file reads ahead, for each access pattern."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dws.protocol.limits import CHUNK_BYTES
from dws.sdk.page_files import ReadAhead

CHUNKS = 100


@pytest.mark.parametrize(
    ("fetched", "ends"),
    [
        pytest.param([0], [1], id="a header"),
        pytest.param([0, 1, 2], [1, CHUNKS, CHUNKS], id="from the beginning"),
        pytest.param([99, 0, 1, 2], [CHUNKS, 1, 2, 3], id="a footer first"),
        pytest.param([0, 1, 50, 51], [1, CHUNKS, 51, 52], id="a jump ends the streaming"),
        pytest.param(range(10, 20), [11, 12, 13, 14, 15, 17, 18, 19, 20, 22], id="a long run"),
    ],
)
def test_read_ahead_distance_depends_on_the_access_pattern(fetched, ends) -> None:
    read_ahead = ReadAhead(CHUNKS * CHUNK_BYTES)
    found = [read_ahead.advance(chunk * CHUNK_BYTES, chunk * CHUNK_BYTES + 1) for chunk in fetched]
    assert found == [end * CHUNK_BYTES for end in ends]


def test_a_chunk_that_was_fetched_on_opening_belongs_to_the_first_run() -> None:
    assert ReadAhead(9 * CHUNK_BYTES, CHUNK_BYTES).advance(CHUNK_BYTES, CHUNK_BYTES + 1) == 9 * CHUNK_BYTES


@given(st.integers(1, 50), st.integers(1, 49), st.integers(1, 30 * CHUNK_BYTES))
def test_read_ahead_after_a_seek_covers_the_read_with_bounded_excess(
    first: int, run: int, wanted_bytes: int
) -> None:
    size = CHUNKS * CHUNK_BYTES - 7
    read_ahead = ReadAhead(size)
    for chunk in range(first, first + run):
        offset = chunk * CHUNK_BYTES
        end = read_ahead.advance(offset, offset + wanted_bytes)
        assert min(size, offset + wanted_bytes) <= end <= size
        assert end == size or end % CHUNK_BYTES == 0
        assert end - offset < max(wanted_bytes, (chunk - first) * CHUNK_BYTES / 4) + CHUNK_BYTES
