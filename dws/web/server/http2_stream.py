"""One HTTP/2 stream, which its handler sees as a connection with a single request."""

import asyncio
from collections import deque
from typing import Protocol

from dws.web.server.exchange import Exchange
from dws.web.server.http2_messages import response_fields
from dws.web.server.interfaces import ClientConnection
from dws.web.server.nghttp2.session import PackedFields
from dws.web.server.writer import PIECE_BYTES, ContentRange, OutputQueue


class StreamOwner(Protocol):
    """The interface that a stream needs from the `Http2` of its connection."""

    connection: ClientConnection
    uploaded_bytes: int

    def wake(self, stream: "Http2Stream") -> None: ...


class Http2Stream(OutputQueue):
    """The `Channel` of one exchange. It only queues the response; its owner sends it.

    Attributes:
        is_continue_due: True if 100 Continue is waiting to be sent.
        head: The response's head while it is waiting to be sent.
        is_truncated: True if the stream must end with a reset, after the bytes that are waiting.
        is_closed: True once nothing more can be sent.
        consumed_bytes: The bytes of the request body for which the client's window was reopened.
        recent_bytes: How many of those were consumed since the last tick.
        active_at: When the stream last sent bytes, or had none to send.
    """

    # Most streams never change most of these, so class attributes save time per request.
    is_continue_due = is_truncated = is_closed = False
    head: list[PackedFields] | None = None
    consumed_bytes = recent_bytes = 0
    _is_cancelled = False
    _left: asyncio.Event | None = None

    def __init__(self, owner: StreamOwner, stream_id: int) -> None:
        connection = owner.connection
        self.id = stream_id
        self.service, self.tls = connection.service, connection.tls
        self.host, self.port = connection.host, connection.port
        self.active_at = connection.service.now
        self._owner = owner
        self._waiting = deque()

    # -- called by its exchange and the handler ------------------------------------------------------

    @property
    def writer(self) -> "Http2Stream":
        return self

    @property
    def left(self) -> asyncio.Event:
        if self._left is None:
            self._left = asyncio.Event()
            if self._is_cancelled:
                self._left.set()
        return self._left

    def has_client_closed(self) -> bool:
        return self._is_cancelled or self._owner.connection.has_client_closed()

    def send_continue(self) -> None:
        self.is_continue_due = True
        self.wake()

    def start_response(
        self, exchange: Exchange, lines: bytes, size_bytes: int | None, body: bytes | memoryview
    ) -> None:
        self.head = [response_fields(lines), response_fields(self.service.end_of_head())]
        if exchange.extra_lines:
            self.head.append(response_fields(exchange.extra_lines))
        self.write(body)

    def write(self, data: bytes | memoryview | ContentRange) -> None:
        self.add(data)
        self._owner.wake(self)

    def write_now(self, data: bytes | memoryview) -> bool:
        self.write(data)
        return False

    def switch(self, exchange: Exchange) -> bool:
        return False

    def wake(self) -> None:
        self._owner.wake(self)

    def truncate(self, exchange: Exchange, *, has_length: bool) -> None:
        self.is_truncated = True

    def abort(self) -> None:
        self.is_truncated = True
        self.head = None
        self.discard()
        self.wake()

    def uploaded_bytes(self, exchange: Exchange) -> int:
        # A browser's uploads share one line unevenly, so a stream can be silent for minutes.
        return self._owner.uploaded_bytes

    def is_closing(self) -> bool:
        return self.is_closed

    # -- called by its owner -------------------------------------------------------------------------

    def take(self, max_bytes: int) -> bytes | memoryview:
        """Dequeue the next bytes of the body, of which there must be some. Raises OSError."""
        part = self._waiting.popleft()
        piece: bytes | memoryview
        if isinstance(part, ContentRange):
            piece = part.read(max_bytes)
            if len(part):
                self._waiting.appendleft(part)
        elif len(part) > max_bytes:
            piece = memoryview(part)[:max_bytes]
            self._waiting.appendleft(memoryview(part)[max_bytes:])
        else:
            piece = part
        self.waiting_bytes -= len(piece)
        if self.waiting_bytes < PIECE_BYTES:
            self._notify()
        return piece

    def cancel(self) -> None:
        """Drop the unfinished response, and tell the handler that the client has left."""
        self._is_cancelled = True
        if self._left is not None:
            self._left.set()
        self.discard()
