"""Pages from the web servers that hold them, read on an event loop.

Each chunk is fetched once for all readers of the page at about the same time, checked, and kept for
a moment. A reader holds one chunk, and one more is on its way to it: so a slow one costs little, and
slows its source. Only a quick reader of a server that is far away has as many on the way as the line holds.

What lives here: which chunks are on their way, and those that were read of late.
What must not: how a chunk is read and which holder is next (page_stream.py), HTTP.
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
from dws.nodes.loop_runner import LoopRunner
from patterns.pieces import Chunk

#: As many as their bytes, or a little more.
_KEPT_CHUNKS: Final = 64 * MIB // CHUNK_BYTES
#: Pages whose holders and digests are remembered.
_KNOWN_MAX: Final = 1024
#: The longest time without a byte from any holder: one that hangs is left sooner, and another one asked.
_PATIENCE_S: Final = 8.0
#: Chunks on their way to one reader at the most.
_AHEAD_MAX: Final = 32
#: Where a line holds less than this it is near.
_FAR_BYTES: Final = 256 * KIB

_Key = tuple[str, int, int]


class _Known(Struct):
    """Of a page that is read: its holders as of the last chunk, and its chunks' digests."""

    page: Page
    digests: bytes = b""


class _Coming(Struct):
    """A chunk on its way. is_asked: all of it is, so that the next one may be asked for behind it.
    wanted_until: how far the readers that need this chunk want the page."""

    task: "asyncio.Task[Chunk]"
    is_asked: bool = False
    wanted_until: int = 0


class Fetching:
    def __init__(self, loop: asyncio.AbstractEventLoop, runner: LoopRunner) -> None:
        self._loop = loop
        self._runner = runner
        self._directory = runner.directory
        self._known: OrderedDict[tuple[str, int], _Known] = OrderedDict()
        self._kept: OrderedDict[_Key, Chunk] = OrderedDict()
        self._coming: dict[_Key, _Coming] = {}

    def open(self, page: Page, start: int, end: int) -> "Reader":
        """The bytes start … end-1 of exactly this version."""
        key = (page.name, page.version)
        known = self._known.pop(key, None)
        # The holders are those of the newest lookup.
        self._known[key] = _Known(page, known.digests if known is not None else b"")
        if len(self._known) > _KNOWN_MAX:
            self._known.popitem(last=False)
        return Reader(self, page, start, end)

    async def whole(self, page: Page) -> bytes:
        """All of a page that is worth holding in memory. Raises DwsError."""
        reader, parts = self.open(page, 0, page.size), []
        while part := await reader.next():
            parts.append(part)
        return b"".join(parts)

    async def chunk(self, page: Page, offset: int) -> Chunk:
        """The page's chunk at `offset`, checked. Raises DwsError where no holder has it."""
        key = (page.name, page.version, offset)
        kept = self._kept.get(key)
        # A client that hangs up must not take the chunk from the others.
        return kept if kept is not None else await asyncio.shield(self.begin(page, offset))

    def begin(self, page: Page, offset: int) -> "asyncio.Task[Chunk]":
        """Have a chunk come that is not kept."""
        key = (page.name, page.version, offset)
        coming = self._coming.get(key)
        if coming is None:
            task = self._loop.create_task(self._fetch(page, offset))
            coming = self._coming[key] = _Coming(task)
            task.add_done_callback(lambda done: self._came(key, done))
        return coming.task

    def is_kept(self, page: Page, offset: int) -> bool:
        return (page.name, page.version, offset) in self._kept

    def want(self, page: Page, offset: int, until: int) -> None:
        """Have chunks from `offset` on come, one behind the other, so that the line is never idle between
        them."""
        for each in range(offset, until, CHUNK_BYTES):
            if not self.is_kept(page, each):
                self.begin(page, each)
            coming = self._coming.get((page.name, page.version, each))
            if coming is not None and not coming.is_asked:
                coming.wanted_until = max(coming.wanted_until, until)
                return

    def _asked(self, page: Page, offset: int) -> None:
        """All of this chunk is under way."""
        coming = self._coming.get((page.name, page.version, offset))
        if coming is not None and not coming.is_asked:
            coming.is_asked = True
            self.want(page, offset + CHUNK_BYTES, coming.wanted_until)

    def ahead(self, page: Page) -> int:
        """How many chunks of it should be on the way to a reader."""
        known = self._known.get((page.name, page.version))
        holders = known.page.holders if known is not None else page.holders
        line = self._directory.line(holders[0]) if holders else None
        if line is None or line.far_bytes < _FAR_BYTES:
            return 1
        # One is being put together, and one handed on.
        return min(_AHEAD_MAX, 2 + line.window_bytes // CHUNK_BYTES)

    def _came(self, key: _Key, done: "asyncio.Task[Chunk]") -> None:
        del self._coming[key]
        # The waiting requests get the error. Reading it here keeps asyncio from logging it as lost.
        if not done.cancelled() and done.exception() is None:
            self._kept[key] = done.result()
            if len(self._kept) > _KEPT_CHUNKS:
                self._kept.popitem(last=False)

    async def _fetch(self, page: Page, offset: int) -> Chunk:
        known = self._known.get((page.name, page.version)) or _Known(page)
        operation = StreamPage(
            self._directory, time.monotonic(), _PATIENCE_S, page.name, msgspec.structs.replace(known.page),
            span=(offset, offset + 1), digests=known.digests,
        )  # fmt: skip

        def moved() -> None:
            if operation.is_asked:
                known.digests = operation.digests
                self._asked(page, offset)

        await self._runner.result(operation, moved)
        assert operation.page is not None
        known.page, known.digests = operation.page, operation.digests
        return operation.ready[0] if operation.ready else b""


class Reader:
    """What `Fetching.open` returns: `next` gives the bytes in order, and none at the end."""

    def __init__(self, fetching: Fetching, page: Page, start: int, end: int) -> None:
        self._fetching = fetching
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
        if not self._fetching.is_kept(self._page, offset):
            # It waits: on a long line more should be on the way.
            self._ahead = min(2 * self._ahead, self._fetching.ahead(self._page))
        self._fetching.want(self._page, offset, min(end, following + self._ahead * CHUNK_BYTES))
        chunk = await self._fetching.chunk(self._page, offset)
        self._position = min(end, following)
        if position == offset and following <= end:
            return chunk
        return chunk[position - offset : end - offset]
