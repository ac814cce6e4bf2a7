"""Sources of upload data: memory, files, streams and async iterables.

A source's `read` never blocks. The thread or task that called `put` does the slow I/O, and delays no others.
"""

from collections import deque
from collections.abc import AsyncIterable, Awaitable, Callable
from contextlib import AbstractContextManager
from io import IOBase
from typing import Any, Protocol

from msgspec import Struct

#: Takes (offset, length) and returns any number of bytes from that offset, or b"" at the end.
Fetch = Callable[[int, int], Awaitable[bytes]]


class Readable(Protocol):
    def read(self, length: int, /) -> bytes: ...


class SizedStream(Struct):
    """A stream for `put` with its size in bytes (-1 if unknown), so that space can be reserved up front."""

    stream: Readable | AsyncIterable[bytes]
    size: int


class HashedStream(SizedStream):
    """A stream whose owner needs its digest too. `put` calls `on_digest` when it has read the stream.

    A gateway sets `spool`, which `put` calls first with the PutItem and its `is_wanted`. That stores the page
    without reading the stream, or returns None.
    """

    on_digest: Callable[[bytes], None]
    spool: Callable[..., Awaitable[Any]] | None = None


class OpenFile(Struct):
    """The whole content of an open binary file. Unlike a stream, it can be read again if a server fails."""

    file: IOBase


class BytesSource:
    rereadable = True

    def __init__(self, data: bytes) -> None:
        self._data = data

    def read(self, offset: int, length: int) -> bytes:
        return self._data[offset : offset + length]


class BufferedSource:
    """A buffer between a slow file or stream and an upload. `feed` fills it, and `read` never blocks.

    `read` must be called under `lock`, and raises BlockingIOError if the bytes are not buffered yet.
    """

    def __init__(self, fetch: Fetch, lock: AbstractContextManager[Any], *, rereadable: bool) -> None:
        self.rereadable = rereadable
        self.on_end: Callable[[], None] | None = None
        """A callback that runs when the underlying stream ends, before the upload sees that end."""
        self._fetch = fetch
        self._lock = lock
        self._parts: deque[bytes | memoryview] = deque()
        self._start = self._end = 0  # the range of the page that `_parts` covers
        self._wanted_end = 0
        self._has_ended = False
        self._error: OSError | None = None

    @property
    def needs_data(self) -> bool:
        return self._end < self._wanted_end and not self._has_ended and self._error is None

    async def feed(self) -> None:
        """Buffer the bytes that the upload needs next. An OSError is saved, and raised later by `read`."""
        while True:
            with self._lock:
                if not self.needs_data:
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
                    continue  # the upload was restarted during the fetch
                self._has_ended = not part
                if part:
                    self._parts.append(part)
                    self._end += len(part)

    def read(self, offset: int, length: int) -> bytes:
        if self._error is not None:
            # Raise a plain OSError, so that a stream's own BlockingIOError is not taken for "retry".
            raise OSError(str(self._error)) from self._error
        if offset != self._start:
            self._parts.clear()
            self._start, self._end, self._has_ended = offset, offset, False
        self._wanted_end = offset + length
        if self.needs_data:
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
    """Wrap an async iterable in a function that returns its next chunk. The caller closes the iterable."""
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
