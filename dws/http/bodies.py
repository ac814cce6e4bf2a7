"""Request bodies, within bounds.

What lives here: a body's bounds in time and bytes, and its end told apart from its
breaking off. What must not: what a body is for (uploads.py, apps.py).

A body is read as it is asked for: what nobody asks for stays with the client.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any, Final

from msgspec import Struct

from dws.http.outlet import ClientGone
from dws.limits import MIB, PAGE_MAX_BYTES

_DRAIN_BYTES: Final = 16 * MIB


class BodyBounds(Struct, frozen=True, kw_only=True):
    idle_s: float = 20.0
    """The longest wait for the next bytes."""

    small_s: float = 60.0
    """How long a small body, or the first MiB of a larger one, may take."""

    mib_s: float = 25.0
    """How long each further MiB may take. Less than stage_idle_s: a web server drops what it was sent of
    an upload when nothing follows for that long, and a stream cannot be sent again."""

    drain_s: float = 2.0
    """How long the rest of a body that was refused is taken for, before its answer."""

    page_max_bytes: int = PAGE_MAX_BYTES


class BodyFailed(Exception):
    """The body cannot be had, or not all of it: the status and text to answer."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status
        self.text = text


def too_large(bound: int) -> BodyFailed:
    return BodyFailed(413, f"a page has at most {bound:,} bytes")


class BodyReader:
    """One request's body. length: its Content-Length, -1 if it comes in chunks of its own."""

    def __init__(self, proto: Any, length: int, bounds: BodyBounds) -> None:
        self.length = length
        self.received = 0
        self.ended = False
        self._proto = proto
        self._chunks: AsyncIterator[bytes] | None = None
        self._bounds = bounds
        self._waited_s = 0.0  # for the MiB that is coming in
        self._mib = 0
        self._limit: asyncio.Timeout | None = None  # of the wait for the client, while there is one
        self._interrupted: BodyFailed | None = None

    @property
    def is_begun(self) -> bool:
        return self._chunks is not None

    @property
    def is_complete(self) -> bool:
        """Whether nothing of it is left to come."""
        return self.ended or self.received == self.length

    def interrupt(self, error: BodyFailed) -> None:
        """No more of it is waited for."""
        self._interrupted = error
        if self._limit is not None:
            self._limit.reschedule(0.0)

    async def next(self) -> bytes:
        """The next bytes; empty at the end. Raises BodyFailed if the body breaks off or is too slow."""
        if self.ended:
            return b""
        if self._chunks is None:
            # Only now is a client told to go on that waits for 100 Continue.
            self._chunks = aiter(self._proto)
        # Most small bodies come with their heads, and need no timer.
        chunk = await (anext(self._chunks, b"") if self._proto.is_received else self._timed(self._chunks))
        if not chunk:
            self.ended = True
            return b""
        self.received += len(chunk)
        if self.received > self._bounds.page_max_bytes:
            raise too_large(self._bounds.page_max_bytes)
        return chunk

    async def _timed(self, chunks: AsyncIterator[bytes]) -> bytes:
        """Only waiting for the client counts, not the time that its bytes wait for the cluster."""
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
            raise BodyFailed(408, f"the body came too slowly: {self.received:,} bytes so far") from None
        except ClientGone:
            promised = f" of the {self.length:,} promised" if self.length >= 0 else ""
            raise BodyFailed(400, f"the body broke off after {self.received:,} bytes{promised}") from None
        finally:
            self._limit = None
        self._waited_s += loop.time() - began
        return chunk

    async def drain(self) -> None:
        """Take what the client is still sending, within reason: to one that is cut off while it sends, its
        own error hides the answer."""
        if self.ended or self._interrupted is not None:
            return
        if self._chunks is None:
            self._chunks = aiter(self._proto)
        left_bytes = _DRAIN_BYTES
        try:
            async with asyncio.timeout(self._bounds.drain_s):
                while left_bytes > 0 and (chunk := await anext(self._chunks, b"")):
                    left_bytes -= len(chunk)
        except (TimeoutError, ClientGone):
            pass
        self.ended = True

    async def up_to(self, size_bytes: int, keep: Callable[[int], None]) -> list[bytes]:
        """Chunks of more than so many bytes, or all there are. keep: told of each one's bytes."""
        parts = []
        while self.received <= size_bytes and not self.is_complete:
            chunk = await self.next()
            if not chunk:
                break
            keep(len(chunk))
            parts.append(chunk)
        return parts
