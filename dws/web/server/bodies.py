"""Reading request bodies on demand, while they make progress. A truncated body never looks complete."""

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from math import inf
from time import monotonic
from typing import Final

from msgspec import Struct

from dws.primitives.minimum_rate import PAUSE_MAX_S, MinimumRate
from dws.protocol.limits import MIB, PAGE_MAX_BYTES
from dws.web.server.exchange import BODY_READ_BYTES, Exchange
from dws.web.server.headers import HttpError
from dws.web.server.http1 import Http1
from dws.web.server.writer import ClientGone

_DRAIN_BYTES: Final = 16 * MIB
#: uvloop rounds a shorter delay down to zero.
_WAIT_MIN_S: Final = 0.001


class BodyLimits(Struct, frozen=True, kw_only=True):
    idle_s: float = PAUSE_MAX_S
    """The longest wait for a client to send the next bytes of a request body."""

    drain_s: float = 2.0
    """How long the body of a rejected request is read and discarded before the error response is sent."""

    page_max_bytes: int = PAGE_MAX_BYTES


def too_large(limit_bytes: int) -> HttpError:
    return HttpError(413, f"request body too large (limit: {limit_bytes:,} bytes per file)")


class LentSocket:
    """A duplicate of a connection's socket, from which a thread may read up to `left_bytes` of a body."""

    def __init__(self, descriptor: int, left_bytes: int) -> None:
        self.read_bytes = 0
        self._descriptor = descriptor
        self._left_bytes = left_bytes
        self._lock = threading.Lock()  # the thread of a cancelled request may still be reading

    def read_into(self, block: memoryview) -> memoryview:
        """Return bytes that have arrived, without waiting. The event loop notices a broken connection."""
        size = 0
        with self._lock, suppress(OSError):
            size = os.readv(self._descriptor, [block[: self._left_bytes]]) if self._left_bytes else 0
            self._left_bytes -= size
            self.read_bytes += size
        return block[:size]

    def close(self) -> None:
        with self._lock:
            self._left_bytes = 0
            os.close(self._descriptor)


class BodyReader:
    """A reader for one request body. `length` is its Content-Length, or -1 if the body is chunked."""

    def __init__(self, request: Exchange, length: int, bounds: BodyLimits) -> None:
        self.length = length
        self.received = 0
        self.ended = False
        self.waited_s = 0.0
        """The total time spent waiting for the client."""
        self._request = request
        self._chunks: AsyncIterator[bytes] | None = None
        self._bounds = bounds
        self._rate = MinimumRate(bounds.idle_s)
        self._counted_bytes = 0
        self._interrupted: Exception | None = None

    @property
    def is_begun(self) -> bool:
        return self._chunks is not None

    @property
    def awaits_continue(self) -> bool:
        """True if the client sends nothing until the body is read."""
        return not self.is_begun and "expect" in self._request.headers

    @property
    def has_arrived(self) -> bool:
        """True if the rest of the body is in memory."""
        return self._request.is_received

    @property
    def is_complete(self) -> bool:
        return self.ended or self.received == self.length

    @property
    def can_lend(self) -> bool:
        """True if the socket's next bytes are those of the body, as in plain HTTP/1.1 with a length."""
        channel = self._request.connection
        return self.length > 0 and isinstance(channel, Http1) and channel.tls is None

    @contextmanager
    def lent_socket(self) -> Iterator[LentSocket | None]:
        """Let a thread receive more of the body, if that is possible and all earlier bytes were read."""
        request, channel = self._request, self._request.connection
        if not (
            isinstance(channel, Http1) and self.can_lend and (descriptor := channel.lend_socket(request))
        ):
            yield None
            return
        socket = LentSocket(descriptor, self.length - self.received)
        try:
            yield socket
        finally:
            socket.close()
            self.received += socket.read_bytes
            channel.take_socket_back(socket.read_bytes, self.length - self.received)

    def interrupt(self, error: Exception) -> None:
        """Cancel reading the request body: the pending read and later ones that must wait raise `error`."""
        self._interrupted = error
        self._request.wake_reader()

    async def next(self, max_bytes: int = BODY_READ_BYTES) -> bytes:
        """Return the next bytes, or b"" at the end. Raises HttpError if the body is cut off or too slow.

        `max_bytes` limits a read from the socket. Bytes that have arrived already are all returned.
        """
        if self.ended:
            return b""
        while not await self.wait(max_bytes):
            pass
        try:
            chunk = await anext(self._begin(), b"")
        except ClientGone:
            expected = f" of the expected {self.length:,}" if self.length >= 0 else ""
            raise HttpError(400, f"request body ended after {self.received:,} bytes{expected}") from None
        if not chunk:
            self.ended = True
            return b""
        self.received += len(chunk)
        if self.received > self._bounds.page_max_bytes:
            raise too_large(self._bounds.page_max_bytes)
        return chunk

    async def wait(self, max_bytes: int, timeout_s: float = inf) -> bool:
        """Wait at most `timeout_s`, and return True if `next` can return at once. Raises HttpError.

        Only the time in this method counts against the client, so a busy server never makes it too slow.
        """
        request = self._request
        self._begin()
        if self._interrupted is not None and not request.is_received:
            raise self._interrupted
        if request.is_readable:
            return True
        self._count(0.0)
        began, timeout_s = monotonic(), max(_WAIT_MIN_S, min(timeout_s, self._rate.left_s))
        timer = asyncio.get_running_loop().call_later(timeout_s, request.wake_reader)
        try:
            await request.wait_for_body(max_bytes)
        finally:
            timer.cancel()
            is_moving = self._count(monotonic() - began)
        if not (is_moving or request.is_received):
            raise HttpError(408, f"request body timed out after {self.received:,} bytes")
        return request.is_readable

    def _begin(self) -> AsyncIterator[bytes]:
        if self._chunks is None:
            # This sends 100 Continue to a client that waits for it.
            self._chunks = aiter(self._request)
        return self._chunks

    def _count(self, waited_s: float) -> bool:
        """Count a wait and the new bytes. Return False if the client has fallen below the minimum rate."""
        new_bytes = self._request.connection.uploaded_bytes(self._request) - self._counted_bytes
        self._counted_bytes += new_bytes
        self.waited_s += waited_s
        return self._rate.update(waited_s, new_bytes)

    async def drain(self) -> None:
        """Read and discard the rest of a rejected request's body, within limits.

        Otherwise a client that is still sending would report a write error instead of the error response.
        """
        if self.ended or self._interrupted is not None:
            return
        left_bytes = _DRAIN_BYTES
        try:
            async with asyncio.timeout(self._bounds.drain_s):
                while left_bytes > 0 and (chunk := await anext(self._begin(), b"")):
                    left_bytes -= len(chunk)
        except (TimeoutError, ClientGone):
            pass
        self.ended = True

    async def up_to(self, size_bytes: int) -> list[bytes]:
        """Return body chunks until the body ends or exceeds `size_bytes`."""
        parts = []
        while self.received <= size_bytes and not self.is_complete and (chunk := await self.next(size_bytes)):
            parts.append(chunk)
        return parts
