"""Reads pages from web servers on an event loop, with read-ahead and a small shared chunk cache.

Each chunk is fetched and verified once for all concurrent readers of a page. A reader holds one chunk and has
one more in flight, so a slow reader uses little memory and slows down its source. Only a fast reader of a
distant server gets enough read-ahead to fill the link.
"""

import asyncio
import time
from collections import OrderedDict
from typing import Final

import msgspec
from msgspec import Struct

from dws.client.download import Page
from dws.client.page_stream import StreamPage
from dws.limits import CHUNK_BYTES, KIB, MIB
from dws.sdk.transport.asyncio_runner import LoopRunner
from patterns.pieces import Chunk

#: The size of the chunk cache that concurrent readers share. The oldest chunk is evicted first.
_CACHED_CHUNKS: Final = 64 * MIB // CHUNK_BYTES
#: The number of pages whose replicas and chunk digests are cached.
_KNOWN_MAX: Final = 1024
#: A read fails after this long without data from any replica. A single stalled replica is replaced sooner.
_TIMEOUT_S: Final = 8.0
#: The maximum read-ahead per reader, in chunks.
_AHEAD_MAX: Final = 32
#: A link with a smaller bandwidth-delay product needs no extra read-ahead.
_FAR_BYTES: Final = 256 * KIB

_Key = tuple[str, int, int]


class _PageInfo(Struct):
    """The cached replica list and chunk digests of a page that is being read."""

    page: Page
    digests: bytes = b""


class _PendingChunk(Struct):
    """A chunk that is being fetched. `is_asked` is True once all its bytes have been requested.
    `wanted_until` is the page offset up to which later chunks should then be prefetched."""

    task: "asyncio.Task[Chunk]"
    is_asked: bool = False
    wanted_until: int = 0


class PageFetcher:
    def __init__(self, loop: asyncio.AbstractEventLoop, runner: LoopRunner) -> None:
        self._loop = loop
        self._runner = runner
        self._directory = runner.directory
        self._known: OrderedDict[tuple[str, int], _PageInfo] = OrderedDict()
        self._cache: OrderedDict[_Key, Chunk] = OrderedDict()
        self._pending: dict[_Key, _PendingChunk] = {}

    def open(self, page: Page, start: int, end: int) -> "RangeReader":
        """Return a reader for the bytes from `start` to `end` (exclusive) of exactly this page version."""
        key = (page.name, page.version)
        known = self._known.pop(key, None)
        # Keep the cached digests, but use the replicas of the newest lookup.
        self._known[key] = _PageInfo(page, known.digests if known is not None else b"")
        if len(self._known) > _KNOWN_MAX:
            self._known.popitem(last=False)
        return RangeReader(self, page, start, end)

    async def whole(self, page: Page) -> bytes:
        """Return the whole content of a page that is small enough to hold in memory. Raises DwsError."""
        reader, parts = self.open(page, 0, page.size), []
        while part := await reader.next():
            parts.append(part)
        return b"".join(parts)

    async def chunk(self, page: Page, offset: int) -> Chunk:
        """Return the verified chunk at `offset`. Raises DwsError if no replica can deliver it."""
        key = (page.name, page.version, offset)
        kept = self._cache.get(key)
        # Shielded, so that one client's disconnect does not cancel the fetch for the other readers.
        return kept if kept is not None else await asyncio.shield(self.begin(page, offset))

    def begin(self, page: Page, offset: int) -> "asyncio.Task[Chunk]":
        """Return the task that fetches an uncached chunk, starting it if necessary."""
        key = (page.name, page.version, offset)
        pending = self._pending.get(key)
        if pending is None:
            task = self._loop.create_task(self._fetch(page, offset))
            pending = self._pending[key] = _PendingChunk(task)
            task.add_done_callback(lambda done: self._on_fetched(key, done))
        return pending.task

    def is_kept(self, page: Page, offset: int) -> bool:
        return (page.name, page.version, offset) in self._cache

    def want(self, page: Page, offset: int, until: int) -> None:
        """Prefetch the chunks from `offset` to `until` back to back, so that the link is never idle."""
        for each in range(offset, until, CHUNK_BYTES):
            if not self.is_kept(page, each):
                self.begin(page, each)
            pending = self._pending.get((page.name, page.version, each))
            if pending is not None and not pending.is_asked:
                pending.wanted_until = max(pending.wanted_until, until)
                return

    def _on_requested(self, page: Page, offset: int) -> None:
        """Record that a chunk is fully requested, and start to prefetch the next one."""
        pending = self._pending.get((page.name, page.version, offset))
        if pending is not None and not pending.is_asked:
            pending.is_asked = True
            self.want(page, offset + CHUNK_BYTES, pending.wanted_until)

    def ahead(self, page: Page) -> int:
        """Return the number of chunks of this page that one reader should have in flight."""
        known = self._known.get((page.name, page.version))
        holders = known.page.holders if known is not None else page.holders
        line = self._directory.line(holders[0]) if holders else None
        if line is None or line.far_bytes < _FAR_BYTES:
            return 1
        # Add one chunk that is being assembled and one that is being delivered.
        return min(_AHEAD_MAX, 2 + line.window_bytes // CHUNK_BYTES)

    def _on_fetched(self, key: _Key, done: "asyncio.Task[Chunk]") -> None:
        del self._pending[key]
        # The waiting requests get the error. Reading it here keeps asyncio from logging it as lost.
        if not done.cancelled() and done.exception() is None:
            self._cache[key] = done.result()
            if len(self._cache) > _CACHED_CHUNKS:
                self._cache.popitem(last=False)

    async def _fetch(self, page: Page, offset: int) -> Chunk:
        known = self._known.get((page.name, page.version)) or _PageInfo(page)
        operation = StreamPage(
            self._directory, time.monotonic(), _TIMEOUT_S, page.name, msgspec.structs.replace(known.page),
            span=(offset, offset + 1), digests=known.digests,
        )  # fmt: skip

        def moved() -> None:
            if operation.is_asked:
                known.digests = operation.digests
                self._on_requested(page, offset)

        await self._runner.result(operation, moved)
        assert operation.page is not None
        known.page, known.digests = operation.page, operation.digests
        return operation.ready[0] if operation.ready else b""


class RangeReader:
    """Reads a byte range of a page. `next` returns the bytes in order, and b"" at the end."""

    def __init__(self, fetcher: PageFetcher, page: Page, start: int, end: int) -> None:
        self._fetcher = fetcher
        self._page = page
        self._position = start
        self._end = end
        self._ahead = 1

    async def next(self) -> Chunk:
        position, end = self._position, self._end
        if position >= end:
            return b""
        offset = position - position % CHUNK_BYTES
        following = offset + CHUNK_BYTES
        if not self._fetcher.is_kept(self._page, offset):
            # The reader has to wait for this chunk, so increase its read-ahead.
            self._ahead = min(2 * self._ahead, self._fetcher.ahead(self._page))
        self._fetcher.want(self._page, offset, min(end, following + self._ahead * CHUNK_BYTES))
        chunk = await self._fetcher.chunk(self._page, offset)
        self._position = min(end, following)
        if position == offset and following <= end:
            return chunk
        return chunk[position - offset : end - offset]
