"""The connection from an HTTP process to one app process, and the WebSockets that it carries.

Requests and body parts ("items") that are queued in one event loop iteration are sent as one message. Each
message gets one reply, which carries all response data that is ready, so higher load means fewer messages per
request. The app process cannot send unprompted, so this side long-polls it while any request is open.

A WebSocket's bytes pass unchanged, with backpressure in both directions, and a close by either side reaches
the other. The app process handles WebSocket frames and pings.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from dws.errors import Unreachable
from dws.protocol import messages
from dws.protocol.limits import KIB, MIB
from dws.protocol.messages import (
    AppBody,
    AppGo,
    AppHead,
    AppLeave,
    AppNext,
    AppPart,
    AppRequest,
    AppTaken,
    AppTalk,
    AppTold,
)
from dws.sdk.transport.asyncio_rpc import LoopCalls
from dws.web.server.exchange import Exchange, Stream
from dws.web.server.forwarding import filter_response_headers
from dws.web.server.writer import ClientGone

AppItem = AppRequest | AppGo | AppBody | AppNext | AppLeave

#: A reply normally takes a fraction of this time, unless the process hangs or a message was lost.
_REPLY_TIMEOUT_S: Final = 3.0
#: A batch of this size is sent immediately, which keeps it below the frame size limit, headers included.
_BATCH_MAX_BYTES: Final = 2 * MIB
_BATCH_MAX_ITEMS: Final = 64

_log = logging.getLogger("dws.http.apps")

#: The bytes that may be under way in each direction.
_WINDOW_BYTES: Final = 64 * KIB


class AppConnection:
    """A connection that batches messages to one app process. After `on_failure`, some may have been lost."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        calls: LoopCalls,
        endpoint: str,
        on_reply: Callable[[AppTold], None],
        on_failure: Callable[[str], None],
        group: str = "",
    ) -> None:
        self.endpoint = endpoint
        self.group: Final = group
        self.in_flight = 0
        """The number of requests and WebSockets that the app process is handling."""
        self._loop = loop
        self._calls = calls
        self._on_reply = on_reply
        self._on_failure = on_failure
        self._items: list[AppItem] = []
        self._bytes = 0
        self._is_scheduled = False
        self._needs_probe = False
        self._outstanding = 0
        self._is_closed = False

    def enqueue(self, item: AppItem) -> None:
        """Queue a request or control message for the app, to be sent with the current batch."""
        self._items.append(item)
        if len(self._items) < _BATCH_MAX_ITEMS:
            self._schedule()
        else:
            self._send()

    def enqueue_data(self, item: AppRequest | AppBody) -> None:
        """Queue a message with request body bytes for the app, and send the batch at once if it is full."""
        self._bytes += len(item.data)
        self.enqueue(item)
        if self._bytes >= _BATCH_MAX_BYTES:
            self._send()

    def probe(self) -> None:
        """Check that the app process is alive: send it a message, unless one already awaits its reply."""
        if not self._outstanding:
            self._needs_probe = True
            self._schedule()

    def close(self) -> None:
        """Close the connection and ignore any later replies."""
        self._is_closed = True
        self._calls.drop(self.endpoint)

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_scheduled = False
        if self._items or ((self.in_flight or self._needs_probe) and not self._outstanding):
            self._send()

    def _send(self) -> None:
        if self._is_closed:
            return
        items, self._items, self._bytes = self._items, [], 0
        self._needs_probe = False
        try:
            self._calls.send(self.endpoint, AppTalk(items), _REPLY_TIMEOUT_S, self._replied)
            self._outstanding += 1
        except Unreachable as error:
            self._loop.call_soon(self._on_failure, str(error))

    def _replied(self, body: "memoryview | None", _: object) -> None:
        self._outstanding -= 1
        if self._is_closed:
            return
        if body is None:
            self._on_failure("the app process did not reply in time")
            return
        try:
            reply = messages.decode_app_reply(body)
        except messages.MalformedMessage as error:
            self._on_failure(f"the app process sent a malformed reply: {error}")
            return
        if not isinstance(reply, AppTold):
            self._on_failure(reply.text)
            return
        self._on_reply(reply)
        if self.in_flight:
            self._schedule()


class Tunnel:
    """A relay for one WebSocket between a client and an app. It first sends the app's 101 response."""

    def __init__(self, client: Exchange, process: AppConnection, head: AppHead) -> None:
        self.process: Final = process
        self._client = client
        self._head = head
        self._next_part: asyncio.Future[AppPart] | None = None
        self._unacked: deque[int] = deque()
        self._unacked_bytes = 0
        self._window_open = asyncio.Event()

    async def run(self) -> None:
        """Relay bytes until the app closes or the client is gone. The caller must then call `close`."""
        headers = filter_response_headers(self._head.headers, keeps_length=False)
        try:
            stream = self._client.switch_protocols("websocket", headers)
            async with asyncio.TaskGroup() as tasks:
                reading = tasks.create_task(self._to_app())
                await self._to_visitor(stream)
                reading.cancel()
        except* ClientGone:
            _log.debug("%s disconnected from its WebSocket", self._client.client)

    def handle_item(self, item: object) -> None:
        """Handle an app's message: bytes for the WebSocket client, or an acknowledgement of bytes we sent."""
        if isinstance(item, AppTaken) and self._unacked:
            self._unacked_bytes -= self._unacked.popleft()
            self._window_open.set()
        elif isinstance(item, AppPart) and self._next_part is not None and not self._next_part.done():
            self._next_part.set_result(item)

    def close(self) -> None:
        self.process.enqueue(AppLeave(self._head.call))
        if not self._client.is_answered:
            self._client.connection.abort()

    async def _to_app(self) -> None:
        # Signal the client's close after its data. AppLeave would drop messages that the app has not read.
        with suppress(ClientGone):
            async for data in self._client:
                self._unacked.append(len(data))
                self._unacked_bytes += len(data)
                self.process.enqueue_data(AppBody(self._head.call, data, more=True))
                while self._unacked_bytes >= _WINDOW_BYTES:
                    self._window_open.clear()
                    await self._window_open.wait()
        self.process.enqueue(AppBody(self._head.call, b"", more=False))

    async def _to_visitor(self, stream: Stream) -> None:
        part: AppHead | AppPart = self._head
        while part.more:
            # Request the next part while this one is being sent.
            self._next_part = asyncio.get_running_loop().create_future()
            self.process.enqueue(AppNext(part.call, _WINDOW_BYTES))
            await stream.send_bytes(part.data)
            part = await self._next_part
        await stream.send_bytes(part.data)
        stream.end()
