"""The connection from an HTTP process to one app process.

Requests and body parts ("items") that are queued in one event loop iteration are sent as one message. Each
message gets one reply, which carries all response data that is ready, so higher load means fewer messages per
request. The app process cannot send unprompted, so this side long-polls it while any request is open.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from dws.errors import Unreachable
from dws.protocol import messages
from dws.protocol.limits import MIB
from dws.protocol.messages import AppBody, AppGo, AppLeave, AppNext, AppRequest, AppTalk, AppTold
from dws.sdk.transport.asyncio_rpc import LoopCalls

AppItem = AppRequest | AppGo | AppBody | AppNext | AppLeave

#: A reply normally takes a fraction of this time, unless the process hangs or a message was lost.
_REPLY_TIMEOUT_S: Final = 3.0
#: A batch of this size is sent immediately, which keeps it below the frame size limit, headers included.
_BATCH_MAX_BYTES: Final = 2 * MIB
_BATCH_MAX_ITEMS: Final = 64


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
