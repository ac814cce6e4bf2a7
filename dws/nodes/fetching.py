"""Pages from the web servers that hold them, read on an event loop.

Each chunk is fetched once for all readers of the page at about the same time, checked, and kept for
a moment. A reader holds one chunk, and one more is on its way to it: so a slow one costs little, and
slows its source. Only a quick reader of a server that is far away has as many on the way as the line holds.

What lives here: running the client's operations on the loop, and the chunks that were read of late.
What must not: how a chunk is read and which holder is next (page_stream.py), HTTP.
"""

import asyncio
import time
from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Any, Final

import msgspec
import zmq
from msgspec import Struct

from dws import messages
from dws.client.download import Page
from dws.client.operation import Directory, Send
from dws.client.page_stream import StreamPage
from dws.errors import Unreachable
from dws.limits import CHUNK_BYTES, KIB, MIB
from dws.nodes.loop_calls import LoopCalls
from patterns.line import Share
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
    """balancer: its clients' endpoint. directory: the servers, as lookups keep them."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, calls: LoopCalls, balancer: str, directory: Directory
    ) -> None:
        self._loop = loop
        self._calls = calls
        self._balancer = balancer
        self._directory = directory
        self._known: OrderedDict[tuple[str, int], _Known] = OrderedDict()
        self._kept: OrderedDict[_Key, Chunk] = OrderedDict()
        self._coming: dict[_Key, _Coming] = {}
        self.runs: dict[Share, _Run] = {}
        """By the share that each has of a line."""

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

        def asked() -> None:
            known.digests = operation.digests
            self._asked(page, offset)

        await _Run(self, operation, asked).end()
        if operation.error is not None:
            raise operation.error
        assert operation.page is not None
        known.page, known.digests = operation.page, operation.digests
        return operation.ready[0] if operation.ready else b""

    # -- for _Run ------------------------------------------------------------------------------------

    def send(self, send: Send, replied: Any) -> bool:
        """Whether it was sent at all."""
        if send.server == 0:
            endpoint = self._balancer
        elif send.server in self._directory.servers:
            endpoint = self._directory.servers[send.server].endpoint
        else:
            return False
        try:
            self._calls.send(endpoint, send.message, send.timeout_s, replied)
        except Unreachable:
            return False
        return True

    async def wait(self, waiter: "asyncio.Event", until: float) -> None:
        """Until it is set, or the time has come."""
        timer = self._loop.call_later(max(0.0, until - time.monotonic()), waiter.set)
        try:
            await waiter.wait()
        finally:
            timer.cancel()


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


class _Run:
    """An operation on the loop, to its end. asked: called while all of it is under way."""

    def __init__(self, fetching: Fetching, operation: StreamPage, asked: Callable[[], None]) -> None:
        self._fetching = fetching
        self._operation = operation
        self._asked = asked
        self._share: Share | None = None
        self._arrived: deque[tuple[Any, memoryview | None, zmq.Frame | None]] = deque()
        self._woken = asyncio.Event()

    async def end(self) -> None:
        operation = self._operation
        try:
            self._send(operation.start(time.monotonic()))
            await self._go_on(operation)
        finally:
            self._leave_line()

    async def _go_on(self, operation: StreamPage) -> None:
        while not operation.finished:
            self._woken.clear()
            if not self._arrived:
                await self._fetching.wait(self._woken, operation.wake_at())
            if self._arrived:
                self._take(*self._arrived.popleft())
            else:
                self._send(operation.tick(time.monotonic()))

    def _take(self, tag: Any, body: "memoryview | None", frame: "zmq.Frame | None") -> None:
        now = time.monotonic()
        try:
            message = None if body is None else messages.decode_reply(body)
        except messages.MalformedMessage:
            message = None
        if message is None:
            self._send(self._operation.unanswered(tag, now))
        else:
            data = frame.buffer if frame is not None else b""
            self._send(self._operation.answered(tag, message, data, now))
        if self._share is not None:
            # There may be room for others now.
            for wanting in self._share.line.wanting & self._fetching.runs.keys():
                self._fetching.runs[wanting].wake()

    def wake(self) -> None:
        self._woken.set()

    def _leave_line(self) -> None:
        if self._share is not None:
            self._fetching.runs.pop(self._share, None)

    def _send(self, sends: list[Send]) -> None:
        for send in sends:
            reply = _Reply(self, send.tag)
            if not self._fetching.send(send, reply):
                reply(None, None)
        if self._operation.share is not self._share:
            self._leave_line()
            self._share = self._operation.share
            if self._share is not None:
                self._fetching.runs[self._share] = self
        if self._operation.is_asked:
            self._asked()

    def came(self, tag: Any, body: "memoryview | None", frame: "zmq.Frame | None") -> None:
        self._arrived.append((tag, body, frame))
        self._woken.set()

    def hoped_until(self, tag: Any) -> float:
        return self._operation.hoped_until(tag)


class _Reply:
    """Called with the reply to one request of an operation."""

    __slots__ = ("_run", "_tag")

    def __init__(self, run: _Run, tag: Any) -> None:
        self._run = run
        self._tag = tag

    def __call__(self, body: "memoryview | None", frame: "zmq.Frame | None") -> None:
        self._run.came(self._tag, body, frame)

    def hoped_until(self) -> float:
        return self._run.hoped_until(self._tag)
