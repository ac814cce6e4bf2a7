"""One request between a visitor and an upstream. Both bodies can stream at the same time."""

import asyncio
from time import monotonic
from typing import Final, Protocol

from dws.protocol.app_streams import can_reconnect, is_event_stream
from dws.web.proxy.connection import SWITCHING_PROTOCOLS, UpstreamConnection, UpstreamError
from dws.web.proxy.request_head import Request
from dws.web.proxy.response_fields import ResponseFields
from dws.web.server.exchange import PassOn
from dws.web.server.writer import ClientGone

_LAST_CHUNK: Final = b"0\r\n\r\n"


class Visitor(Protocol):
    """How the relay reads from a client and responds to it. If a method raises, the request ends."""

    @property
    def part_bytes(self) -> int:
        """The size of the response parts that suits the client's speed."""

    @property
    def pass_on(self) -> PassOn | None:
        """A callback that sends streamed bytes at once. `write` is used instead while the client is slow."""

    def is_gone(self) -> bool:
        """Return True if the client no longer waits for the response."""

    async def read(self) -> bytes:
        """Return the next bytes of the request body, or after `switch` of the connection. b"" is the end."""

    async def respond(self, status: int, fields: ResponseFields, part: bytes, more: bool) -> None:
        """Send the head and the first part, which may be empty."""

    def switch(self, fields: ResponseFields, upstream: UpstreamConnection) -> None:
        """Send the status 101. While `read` waits, the visitor may write to `upstream` itself."""

    async def write(self, part: bytes, more: bool) -> None:
        """Send the next part, and wait until it has left this process's memory."""


class Call:
    """A request in progress. `request.data` is the whole body, unless `request.more` is set."""

    __slots__ = ("_deadline", "_timeout_s", "_upload", "connection", "is_stream", "request", "visitor")

    def __init__(self, request: Request, visitor: Visitor, timeout_s: float) -> None:
        self.request = request
        self.visitor = visitor
        self.connection: UpstreamConnection | None = None
        self.is_stream = False
        """True for an event stream or an upgraded connection, which may never end."""
        self._timeout_s = timeout_s
        self._deadline: float | None = None
        """When the upstream must have answered, or accepted more. None while the visitor is awaited."""
        self._upload: asyncio.Task[bool | None] | None = None

    @property
    def awaits_visitor(self) -> bool:
        """True while the upstream has to wait for more of the request's body."""
        return self._deadline is None

    def unanswered_s(self, now: float) -> float:
        """Return for how long the upstream has owed the head of its response."""
        if self._deadline is None or self.connection is None or self.connection.status:
            return 0.0
        return now - self._deadline + self._timeout_s

    async def send(self, connection: UpstreamConnection, head: bytes) -> None:
        """Send the request, and wait for the head of the response. Raises UpstreamError."""
        request, self.connection = self.request, connection
        self._deadline = monotonic() + self._timeout_s
        if request.size < 0 and not request.more:
            head += _chunk(request.data) + _LAST_CHUNK
        elif not request.more:
            head += request.data
        connection.send_request(head, is_head=request.method == "HEAD")
        if request.more:
            self._upload = asyncio.create_task(self._send_body(connection))
        while not connection.status:
            await connection.changed()
        request.data = b""
        if connection.status == SWITCHING_PROTOCOLS:
            # The new protocol begins after the request's body (RFC 9110, 7.8).
            if not request.upgrade or (self._upload is not None and not await self._upload):
                raise UpstreamError("it switched protocols unexpectedly")
        self.is_stream = connection.status == SWITCHING_PROTOCOLS or (
            not connection.is_complete and is_event_stream(connection.fields.headers())
        )

    async def relay_response(self, connection: UpstreamConnection) -> None:
        """Pass the response on. Raises UpstreamError if it is incomplete."""
        visitor = self.visitor
        if connection.status == SWITCHING_PROTOCOLS:
            visitor.switch(connection.fields, connection)
            self._upload = asyncio.create_task(self._send_plain_bytes(connection))
            more = True
        else:
            more = not connection.is_complete
            await visitor.respond(connection.status, connection.fields, connection.take(), more)
        while more:
            part = await connection.read(visitor.part_bytes, visitor.pass_on)
            more = not connection.is_complete
            await visitor.write(part, more)
            del part  # The wait for the next part can be long.

    def finish(self) -> bool:
        """Stop the upload. Return True if the connection is ready for another request."""
        connection, self.connection = self.connection, None
        is_sent = self._upload is None or self._upload.done()
        if self._upload is not None:
            self._upload.cancel()
        if connection is None:
            return False
        if is_sent and connection.is_complete and connection.is_reusable and connection.is_idle:
            connection.resume()
            return True
        connection.abort()
        return False

    def check(self, now: float) -> None:
        """End the request if its visitor has left, or its upstream has taken too long."""
        if (connection := self.connection) is None:
            return
        if self.visitor.is_gone():
            connection.abort(ClientGone())
        elif not connection.status and self._deadline is not None and now >= self._deadline:
            connection.abort(UpstreamError(f"it did not respond within {self._timeout_s:g} s", 504))

    def end_stream(self) -> None:
        """End a stream without an error, if its client can reconnect."""
        if self.is_stream and self.connection is not None and can_reconnect(self.request.method):
            self.connection.abort()

    async def _send_body(self, connection: UpstreamConnection) -> bool:
        """Return True if the whole body was sent."""
        is_chunked = self.request.size < 0
        try:
            while await connection.drained():
                self._deadline = None
                part = await self.visitor.read()
                self._deadline = monotonic() + self._timeout_s
                connection.write((_chunk(part) or _LAST_CHUNK) if is_chunked else part)
                if not part:
                    return True
                del part
        except Exception as error:
            # The reader raises this error, and the upstream never gets a body that looks complete.
            connection.abort(error)
        return False

    async def _send_plain_bytes(self, connection: UpstreamConnection) -> None:
        try:
            while await connection.drained() and (part := await self.visitor.read()):
                connection.write(part)
                del part
        except Exception as error:
            connection.abort(error)
        connection.end_output()


def _chunk(part: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(part), part) if part else b""
