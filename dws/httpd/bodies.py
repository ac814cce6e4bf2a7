"""Reading request bodies on demand, within time and size limits. A truncated body never looks complete."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Final

from msgspec import Struct

from dws.httpd.exchange import Exchange
from dws.httpd.headers import HttpError
from dws.httpd.writer import ClientGone
from dws.protocol.limits import KIB, MIB, PAGE_MAX_BYTES

_DRAIN_BYTES: Final = 16 * MIB
_SMALL_BYTES: Final = 256 * KIB


class BodyLimits(Struct, frozen=True, kw_only=True):
    idle_s: float = 20.0
    """The longest wait for a client to send the next bytes of a request body."""

    small_s: float = 60.0
    """The time limit for receiving the first MiB of a request body."""

    mib_s: float = 25.0
    """The time limit for receiving each further MiB of a request body. It must be below the web servers' idle
    timeout for uploads (`stage_idle_s`), because a streamed upload that they discard cannot be sent again."""

    drain_s: float = 2.0
    """How long the body of a rejected request is read and discarded before the error response is sent."""

    page_max_bytes: int = PAGE_MAX_BYTES


def too_large(limit_bytes: int) -> HttpError:
    return HttpError(413, f"request body too large (limit: {limit_bytes:,} bytes per page)")


class BodyReader:
    """A reader for one request body. `length` is its Content-Length, or -1 if the body is chunked."""

    def __init__(self, request: Exchange, length: int, bounds: BodyLimits) -> None:
        self.length = length
        self.received = 0
        self.ended = False
        self._request = request
        self._chunks: AsyncIterator[bytes] | None = None
        self._bounds = bounds
        self._waited_s = 0.0  # time spent waiting for the current MiB
        self._mib = 0
        self._limit: asyncio.Timeout | None = None  # set while waiting for the client
        self._interrupted: HttpError | None = None

    @property
    def is_begun(self) -> bool:
        return self._chunks is not None

    @property
    def is_complete(self) -> bool:
        return self.ended or self.received == self.length

    def interrupt(self, error: HttpError) -> None:
        """Cancel reading the request body: the pending read and later ones that must wait raise `error`."""
        self._interrupted = error
        if self._limit is not None:
            self._limit.reschedule(0.0)

    async def wait_for_slot(self) -> None:
        """Let a large body wait for the earlier uploads of its connection. Raises HttpError."""
        if self.is_begun or self._request.is_received or 0 <= self.length <= _SMALL_BYTES:
            return
        try:
            await self._request.connection.wait_for_slot()
        except ClientGone:
            raise HttpError(400, "the request was cancelled before its body was read") from None

    async def next(self) -> bytes:
        """Return the next bytes, or b"" at the end. Raises HttpError if the body is cut off or too slow."""
        if self.ended:
            return b""
        if self._chunks is None:
            # This sends 100 Continue to a client that waits for it.
            self._chunks = aiter(self._request)
        # Most small bodies arrive together with their headers and need no timer.
        chunk = await (anext(self._chunks, b"") if self._request.is_received else self._timed(self._chunks))
        if not chunk:
            self.ended = True
            return b""
        self.received += len(chunk)
        if self.received > self._bounds.page_max_bytes:
            raise too_large(self._bounds.page_max_bytes)
        return chunk

    async def _timed(self, chunks: AsyncIterator[bytes]) -> bytes:
        """Read the next chunk with a timeout. Only time spent waiting for the client counts."""
        if self.received // MIB != self._mib:
            self._mib = self.received // MIB
            self._waited_s = 0.0
        bounds = self._bounds
        left_s = (bounds.mib_s if self._mib else bounds.small_s) - self._waited_s
        loop = asyncio.get_running_loop()
        began = loop.time()
        try:
            if self._interrupted is not None:
                raise self._interrupted
            async with asyncio.timeout(max(0.0, min(left_s, bounds.idle_s))) as self._limit:
                chunk = await anext(chunks, b"")
        except TimeoutError:
            if self._interrupted is not None:
                raise self._interrupted from None
            raise HttpError(408, f"request body timed out after {self.received:,} bytes") from None
        except ClientGone:
            expected = f" of the expected {self.length:,}" if self.length >= 0 else ""
            raise HttpError(400, f"request body ended after {self.received:,} bytes{expected}") from None
        finally:
            self._limit = None
        self._waited_s += loop.time() - began
        return chunk

    async def drain(self) -> None:
        """Read and discard the rest of a rejected request's body, within limits.

        Otherwise a client that is still sending would report a write error instead of the error response.
        """
        if self.ended or self._interrupted is not None:
            return
        if self._chunks is None:
            self._chunks = aiter(self._request)
        left_bytes = _DRAIN_BYTES
        try:
            async with asyncio.timeout(self._bounds.drain_s):
                while left_bytes > 0 and (chunk := await anext(self._chunks, b"")):
                    left_bytes -= len(chunk)
        except (TimeoutError, ClientGone):
            pass
        self.ended = True

    async def up_to(self, size_bytes: int, keep: Callable[[int], None] = lambda size: None) -> list[bytes]:
        """Return body chunks until the body ends or exceeds `size_bytes`. `keep` accounts for their memory.
        """
        parts = []
        while self.received <= size_bytes and not self.is_complete:
            chunk = await self.next()
            if not chunk:
                break
            keep(len(chunk))
            parts.append(chunk)
        return parts
