"""Sends a byte range of a page at its client's pace, from the host's own files or from a web server."""

from collections.abc import AsyncIterator, Awaitable, Callable
from time import monotonic
from typing import Final, Self

from dws.client.download import Replaced
from dws.protocol.limits import CHUNK_BYTES, KIB
from dws.sdk.transport.page_fetcher import RangeReader
from dws.web.base.transfers.held_chunks import HeldChunk, HeldChunks
from dws.web.base.transfers.local_files import LocalCopy, LocalFiles, LocalPage
from dws.web.server.exchange import Exchange
from dws.web.server.headers import Headers
from dws.web.server.writer import PIECE_BYTES, ContentRange

#: A step has about the bytes that the client takes in a second, within these bounds.
_STEP_MIN_BYTES: Final = 256 * KIB
_STEP_MAX_BYTES: Final = 4 * CHUNK_BYTES
#: Socket buffers make every client look fast at first, so the steps grow gradually.
_STEP_GROWTH_MAX: Final = 4


class Download:
    """One read of the bytes from `start` to the reader's end, as a context manager. Methods raise DwsError.

    With `locate`, the replicas of the reader's page are a guess. `locate` is called before the first fetch,
    and returns a reader with confirmed replicas. So a page from this host's files needs no lookup.

    Attributes:
        is_fetched: True once a chunk has come from a web server, which counts the visit itself.
    """

    def __init__(
        self, reader: RangeReader, files: LocalFiles, chunks: HeldChunks, start: int,
        copy: LocalCopy | None = None, locate: Callable[[], Awaitable[RangeReader]] | None = None,
    ) -> None:  # fmt: skip
        self.is_fetched = False
        self._reader, self._locate = reader, locate
        self._local = LocalPage(files, copy)
        self._chunks = chunks
        self._position, self._end = start, reader.end
        self._unsent: ContentRange | None = None
        self._held: HeldChunk | None = None
        self._step_bytes, self._step_at = 0, 0.0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self._unsent = None
        self._release_chunk()
        self._local.close()

    async def prepare(self) -> ContentRange | None:
        """Return the next verified bytes, or None at the end. A partly sent range is returned again."""
        if self._unsent:
            return self._unsent
        self._release_chunk()
        reader, start = self._reader, self._position
        if start >= self._end:
            return None
        rate_bytes_s = int(self._step_bytes / max(monotonic() - self._step_at, 1 / _STEP_GROWTH_MAX))
        step_bytes = max(_STEP_MIN_BYTES, min(rate_bytes_s, _STEP_MAX_BYTES))
        unsent = await self._local.next(reader.page, reader.digests, start, self._end, step_bytes)
        if unsent is None and (locate := self._locate) is not None:
            self._locate = None
            try:
                self._reader = await locate()
            except Replaced:
                # A response that has begun cannot start again, and a server may still have its version.
                if not self._step_bytes:
                    raise
            return await self.prepare()
        if unsent is None:
            offset = start - start % CHUNK_BYTES
            self._held = await self._chunks.hold(reader, offset, reads_ahead=step_bytes >= CHUNK_BYTES)
            unsent = ContentRange(self._held, start - offset, min(CHUNK_BYTES, self._end - offset))
            self.is_fetched = True
        self._unsent, self._step_bytes, self._step_at = unsent, len(unsent), monotonic()
        self._position += len(unsent)
        return unsent

    async def send(self, request: Exchange, status: int, headers: Headers) -> None:
        """Respond with the bytes, whose number `headers` must state. Raises ClientGone too.

        The head is sent after the first bytes were verified, so that a failure can still get an error
        status. A later failure aborts the response.
        """
        await self.prepare()
        with request.response_stream(status, headers) as stream:
            while unsent := await self.prepare():
                await stream.send_range(unsent)

    async def pieces(self, max_bytes: int = PIECE_BYTES) -> AsyncIterator[bytes]:
        """Yield the bytes, for a caller that has to process them."""
        while unsent := await self.prepare():
            yield unsent.read(max_bytes)

    def _release_chunk(self) -> None:
        if self._held is not None:
            self._held.close()
            self._held = None
