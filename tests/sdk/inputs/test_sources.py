"""A source that its caller feeds gives the bytes as they came, and takes no more than are wanted."""

from collections.abc import AsyncIterator
from contextlib import nullcontext

from hypothesis import given
from hypothesis import strategies as st

from dws.sdk.inputs.sources import BufferedSource, fetch_from
from dws.sdk.transport.thread_runner import complete

CHUNK_MAX_BYTES = 9


def read(source: BufferedSource, offset: int, length: int) -> bytes:
    try:
        return source.read(offset, length)
    except BlockingIOError:
        complete(source.feed())
        return source.read(offset, length)


@given(st.lists(st.binary(max_size=CHUNK_MAX_BYTES)), st.integers(1, 12))
def test_buffered_source_rechunks_a_stream_with_bounded_read_ahead(chunks: list[bytes], length: int) -> None:
    pulled, whole = bytearray(), b"".join(chunks)

    async def stream() -> AsyncIterator[bytes]:
        for chunk in chunks:
            pulled.extend(chunk)
            yield chunk

    source = BufferedSource(fetch_from(stream(), "/a"), nullcontext(), rereadable=False)
    for offset in range(0, len(whole) + 1, length):
        assert read(source, offset, length) == whole[offset : offset + length]
        assert len(pulled) < offset + length + CHUNK_MAX_BYTES


@given(st.binary(), st.lists(st.tuples(st.integers(0, 20), st.integers(1, 20))))
def test_rereadable_source_supports_reads_at_any_offset(whole: bytes, reads: list[tuple[int, int]]) -> None:
    async def fetch(offset: int, length: int) -> bytes:
        return whole[offset : offset + min(length, 3)]

    source = BufferedSource(fetch, nullcontext(), rereadable=True)
    for offset, length in reads:
        assert read(source, offset, length) == whole[offset : offset + length]
