"""Where the bytes of a put come from: memory, a file, a stream, an async iterable.

What lives here: the implementations of outbox.Source. None of them blocks: what may take long is read by the
put's own caller, when the batch wants it and no sooner, so it holds up no other call.
"""

from collections import deque
from collections.abc import AsyncIterable, Awaitable, Callable
from contextlib import AbstractContextManager
from typing import Any, Protocol

from msgspec import Struct

#: (offset, length) → some bytes from there, fewer or more; none at the end.
Fetch = Callable[[int, int], Awaitable[bytes]]


class Readable(Protocol):
    def read(self, length: int, /) -> bytes: ...


class SizedStream(Struct):
    """A stream whose size is known before it is read: room can be asked for. size -1: it is not."""

    stream: Readable | AsyncIterable[bytes]
    size: int


class BytesSource:
    rereadable = True

    def __init__(self, data: bytes) -> None:
        self._data = data

    def read(self, offset: int, length: int) -> bytes:
        if offset == 0 and length >= len(self._data):
            return self._data
        return self._data[offset : offset + length]


class FedSource:
    """`read` raises BlockingIOError until `feed` has fetched what it wants. lock: held by whoever reads."""

    def __init__(self, fetch: Fetch, lock: AbstractContextManager[Any], *, rereadable: bool) -> None:
        self.rereadable = rereadable
        self.on_end: Callable[[], None] | None = None
        """Called by `feed` when it finds the end, before `read` can."""
        self._fetch = fetch
        self._lock = lock
        self._parts: deque[bytes | memoryview] = deque()
        self._start = self._end = 0  # of the parts, in the page
        self._wanted_end = 0
        self._has_ended = False
        self._error: OSError | None = None

    @property
    def is_hungry(self) -> bool:
        return self._end < self._wanted_end and not self._has_ended and self._error is None

    async def feed(self) -> None:
        """An OSError is kept for `read`: the batch knows how to end with it."""
        while True:
            with self._lock:
                if not self.is_hungry:
                    return
                offset, length = self._end, self._wanted_end - self._end
            try:
                part = await self._fetch(offset, length)
            except OSError as error:
                self._error = error
                return
            if not part and self.on_end is not None:
                self.on_end()
            with self._lock:
                if offset != self._end:
                    continue  # the batch has begun again meanwhile
                self._has_ended = not part
                if part:
                    self._parts.append(part)
                    self._end += len(part)

    def read(self, offset: int, length: int) -> bytes:
        if self._error is not None:
            # A plain one: a stream's own BlockingIOError is a failure.
            raise OSError(str(self._error)) from self._error
        if offset != self._start:
            self._parts.clear()
            self._start, self._end, self._has_ended = offset, offset, False
        self._wanted_end = offset + length
        if self.is_hungry:
            raise BlockingIOError
        taken = []
        while self._parts and (left := self._wanted_end - self._start):
            part = self._parts.popleft()
            if len(part) > left:
                self._parts.appendleft(memoryview(part)[left:])
                part = memoryview(part)[:left]
            taken.append(part)
            self._start += len(part)
        return b"".join(taken)


def fetch_from(chunks: AsyncIterable[bytes], name: str) -> Fetch:
    """The iterable belongs to the caller, which closes it."""
    iterator = aiter(chunks)

    async def fetch(offset: int, length: int) -> bytes:
        while True:
            try:
                chunk = await anext(iterator)
            except StopAsyncIteration:
                return b""
            if part := checked_chunk(chunk, name):
                return part

    return fetch


def checked_chunk(chunk: object, name: str) -> bytes:
    """Return a source's chunk as bytes. A buffer is copied, because the source may fill it again."""
    if not isinstance(chunk, bytes | bytearray | memoryview):
        raise TypeError(f"pages[{name!r}]: expected chunks of bytes, not {type(chunk).__name__}")
    return bytes(chunk)
