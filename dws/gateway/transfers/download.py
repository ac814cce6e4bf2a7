"""Sends a byte range of a page at its client's pace, from the host's own files or from a web server."""

from collections.abc import AsyncIterator
from time import monotonic
from typing import Final, Self

from dws.gateway.content.local_files import LocalFiles, LocalPage
from dws.gateway.transfers.held_chunks import HeldChunk, HeldChunks
from dws.httpd.exchange import Exchange
from dws.httpd.headers import Headers
from dws.httpd.writer import PIECE_BYTES, ContentRange
from dws.protocol.limits import CHUNK_BYTES
from dws.sdk.transport.page_fetcher import RangeReader

#: Chunks are read ahead only for a client that took the previous ones within this time.
_READ_AHEAD_S: Final = 1.0
#: The local bytes that are verified in one step for such a client.
_LOCAL_STEP_BYTES: Final = 4 * CHUNK_BYTES


class Download:
    """One read of the bytes from `start` to `end`, as a context manager. Its methods raise DwsError.

    Attributes:
        is_fetched: True once a chunk has come from a web server, which counts the visit itself.
    """

    def __init__(
        self, reader: RangeReader, files: LocalFiles, chunks: HeldChunks, start: int, end: int
    ) -> None:
        self.is_fetched = False
        self._reader = reader
        self._local = LocalPage(files)
        self._chunks = chunks
        self._position, self._end = start, end
        self._ranges: list[ContentRange] = []
        self._held: HeldChunk | None = None
        self._fast_until = 0.0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self._release_chunk()
        self._local.close()

    async def prepare(self) -> bool:
        """Get the next verified bytes, unless some are left. Return False at the end."""
        if self._ranges:
            return True
        self._release_chunk()
        reader, start, is_fast = self._reader, self._position, monotonic() < self._fast_until
        if start >= self._end:
            return False
        offset = start - start % CHUNK_BYTES
        step_bytes = _LOCAL_STEP_BYTES if is_fast else CHUNK_BYTES
        self._ranges = await self._local.ranges(reader.page, reader.digests, start, self._end, step_bytes)
        if not self._ranges:
            self._held = await self._chunks.hold(reader, offset, reads_ahead=is_fast)
            self._ranges = [ContentRange(self._held, start - offset, min(CHUNK_BYTES, self._end - offset))]
            self.is_fetched = True
        self._position += sum(map(len, self._ranges))
        self._fast_until = monotonic() + _READ_AHEAD_S
        return True

    async def send(self, request: Exchange, status: int, headers: Headers) -> None:
        """Respond with the bytes, whose number `headers` must state. Raises ClientGone too.

        The head is sent after the first bytes were verified, so that a failure can still get an error
        status. A later failure aborts the response.
        """
        await self.prepare()
        stream = request.response_stream(status, headers)
        try:
            while await self.prepare():
                await stream.send_range(self._ranges.pop(0))
        except BaseException:
            stream.abort()
            raise
        stream.end()

    async def pieces(self, max_bytes: int = PIECE_BYTES) -> AsyncIterator[bytes]:
        """Yield the bytes, for a caller that has to process them."""
        while await self.prepare():
            unread = self._ranges.pop(0)
            while len(unread):
                yield unread.read(max_bytes)

    def _release_chunk(self) -> None:
        if self._held is not None:
            self._held.close()
            self._held = None
