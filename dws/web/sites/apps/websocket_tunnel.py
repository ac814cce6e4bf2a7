"""A tunnel for the bytes of a WebSocket between a client and the app process that accepted it.

Bytes pass unchanged, with backpressure in both directions, and a close by either side reaches the other. The
app process handles WebSocket frames and pings.
"""

import asyncio
import logging
from collections import deque
from contextlib import suppress
from typing import Final

from dws.protocol.limits import KIB
from dws.protocol.messages import AppBody, AppHead, AppLeave, AppNext, AppPart, AppTaken
from dws.web.server.exchange import Exchange, Stream
from dws.web.server.forwarding import filter_response_headers
from dws.web.server.writer import ClientGone
from dws.web.sites.apps.upstream import AppConnection

_log = logging.getLogger("dws.http.apps")

#: The bytes that may be under way in each direction.
_WINDOW_BYTES: Final = 64 * KIB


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
        protocol = dict(self._head.headers).get("upgrade", "websocket")
        try:
            stream = self._client.switch_protocols(protocol, headers)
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
