"""The chunks that were fetched from a web server and are being sent to clients.

A chunk can be verified only as a whole, but a slow client needs seconds to receive it. So a chunk that is
not sent quickly moves to a temporary file. All clients of a chunk share one copy.
"""

import asyncio
import os
from collections.abc import Callable
from functools import partial
from typing import Final

from dws.protocol.limits import CHUNK_BYTES
from dws.sdk.transport.page_fetcher import PageFetcher, RangeReader
from dws.tenancy.history import folder_of
from dws.web.base.transfers.resources import FAST_S, Transfers
from dws.web.base.transfers.scratch import ScratchFile
from dws.web.server.budget import Claim
from patterns.pieces import Chunk

#: How long a chunk stays in memory while other transfers wait for a buffer.
_CONTENDED_S: Final = 0.02


class HeldChunk:
    """A verified chunk in memory or in a file, as a `Content`. Each of its users closes it once."""

    def __init__(self, data: Chunk, buffer: Claim, on_closed: Callable[[], object]) -> None:
        self.users = 0
        self.spilling: asyncio.Task[None] | None = None
        self._place: memoryview | ScratchFile = memoryview(data)
        self._buffer = buffer
        self._on_closed = on_closed

    def send(self, socket: int, start: int, end: int) -> int:
        if isinstance(self._place, memoryview):
            return os.write(socket, self._place[start:end])
        return os.sendfile(socket, self._place.fileno(), start, end - start)

    def read(self, start: int, end: int) -> bytes:
        if isinstance(self._place, memoryview):
            # A view would keep the whole chunk in memory.
            return bytes(self._place[start:end])
        return os.pread(self._place.fileno(), end - start, start)

    async def move_to(self, file: ScratchFile) -> None:
        """Free the chunk's memory, unless the disk has no room. This takes over the file."""
        assert isinstance(self._place, memoryview)
        try:
            if await file.append([self._place]):
                self._place = file
                self._buffer.release()
        finally:
            if self._place is not file:
                file.close()

    def close(self) -> None:
        self.users -= 1
        if self.users:
            return
        self._on_closed()
        if self.spilling is not None:
            self.spilling.cancel()
        if isinstance(self._place, ScratchFile):
            self._place.close()
        self._place, self.spilling = memoryview(b""), None
        self._buffer.release()


class HeldChunks:
    def __init__(self, transfers: Transfers, fetcher: PageFetcher) -> None:
        self._transfers = transfers
        self._fetcher = fetcher
        self._held: dict[tuple[bytes, int], HeldChunk] = {}

    async def hold(self, reader: RangeReader, offset: int, *, reads_ahead: bool) -> HeldChunk:
        """Return a chunk of the reader's page, which the caller must close. Raises DwsError."""
        if (key := (reader.page.digest, offset)) not in self._held:
            await self._fetch(reader, offset, reads_ahead)
        self._held[key].users += 1
        return self._held[key]

    async def _fetch(self, reader: RangeReader, offset: int, reads_ahead: bool) -> None:
        page, buffers, key = reader.page, self._transfers.buffers, (reader.page.digest, offset)
        with Claim(buffers, 0, folder_of(page.name)) as buffer:
            await buffer.wait_for(min(CHUNK_BYTES, page.size - offset), self._transfers.buffer_wait_s)
            # Another client may have fetched the chunk during either wait.
            if key in self._held:
                return
            data = await reader.chunk_at(offset, reads_ahead=reads_ahead and not buffers.waiting)
            if key in self._held:
                return
            chunk = self._held[key] = HeldChunk(data, buffer.moved(), partial(self._held.pop, key))

        async def spill() -> None:
            await asyncio.sleep(_CONTENDED_S if buffers.waiting else FAST_S)
            self._fetcher.drop_unless_popular(page, offset)
            await chunk.move_to(ScratchFile(self._transfers.scratch, buffer.owner))

        chunk.spilling = asyncio.get_running_loop().create_task(spill())
