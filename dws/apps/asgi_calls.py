"""The ASGI `receive` and `send` calls for one HTTP request or WebSocket, with backpressure.

Guarantees for a WebSocket
  - Pings and close frames are handled while the app is busy, unless too many messages are still unread.
  - `send` waits while the client is slower, and raises ClientDisconnected after the connection has closed.
  - When the app exits, the client gets an HTTP status (before the accept) or a close code (after it).
  - Messages are delivered whole and in order, including those received just before the close.
  - An oversized message, invalid UTF-8 or an invalid frame closes the connection with the matching code.
  - A silent client is pinged and then disconnected, but never while its data is waiting for the app.
"""

import asyncio
import re
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from time import monotonic
from typing import Any, Final, TypeVar

from websockets.frames import DATA_OPCODES, Close, CloseCode, Frame, Opcode
from websockets.protocol import Protocol, Side
from websockets.utils import accept_key

from dws.apps.exchange import AppExchange, ClientDisconnected
from dws.apps.reply import (
    CLIENT_TIMEOUT_S,
    PART_BYTES,
    AppResponseWriter,
    InvalidResponse,
    as_bytes,
    checked_headers,
    cut,
)
from dws.protocol.limits import KIB, MIB

_T = TypeVar("_T")
Message = dict[str, Any]

#: How many body messages are ignored after the response has ended. More suggest an endless stream.
_IGNORED_MAX: Final = 100

#: The limit on one message from the client. A larger one closes the connection with code 1009.
MESSAGE_MAX_BYTES: Final = 16 * MIB
#: The idle time before a ping, and the timeout for its pong. Proxies close connections idle for a minute.
PING_S: Final = 20.0
#: Reading pauses while the app has this much unread message data.
_UNREAD_BYTES: Final = 256 * KIB
#: Added to the size of each message, because empty messages also use memory.
_OVERHEAD_BYTES: Final = 64
_REASON_MAX_BYTES: Final = 123

#: 16 bytes in base64.
_KEY: Final = re.compile(r"[A-Za-z0-9+/]{22}==")
_VERSION: Final = "13"
_PLAIN_TEXT: Final = ("content-type", "text/plain; charset=utf-8")
#: The ASGI extension that lets an app reject the handshake with an ordinary HTTP response.
_DENIAL: Final = "websocket.http.response"


class HttpCall(AppResponseWriter):
    """One HTTP request to an ASGI app. `send_message` waits while the client is slower than the app."""

    def __init__(self, exchange: AppExchange, app_name: str) -> None:
        super().__init__(exchange, app_name)
        self._has_read = False
        self._ignored = 0
        self._progress: asyncio.Event | None = None

    async def run(self, app: Callable[..., Awaitable[None]], scope: Message) -> None:
        """Run the ASGI app for this request. Raises its exception, InvalidResponse or ClientDisconnected."""
        await app(scope, self.receive, self.send_message)
        self._check_end()

    async def receive(self) -> Message:
        exchange = self.exchange
        if not self._has_read:
            try:
                part = exchange.receive()
                if part is None:
                    part = await self._wait_for_client(exchange.receive)
            except ClientDisconnected:
                return {"type": "http.disconnect"}
            self._has_read = not (part and exchange.request.more)
            return {"type": "http.request", "body": part, "more_body": not self._has_read}
        await self._wait_for_value(self._is_done)
        return {"type": "http.disconnect"}

    def _is_done(self) -> bool | None:
        return self.exchange.is_gone or self.exchange.ended or None

    async def send_message(self, message: Message) -> None:
        kind = message["type"]
        if kind == "http.response.start":
            if self.status:
                raise InvalidResponse("the app sent http.response.start twice")
            status = message["status"]
            if not isinstance(status, int) or not 200 <= status <= 999:
                raise InvalidResponse(f"the status must be an integer such as 200, got {status!r}")
            self.begin(int(status), *checked_headers(_decoded(message.get("headers", ()))))
        elif kind != "http.response.body":
            raise InvalidResponse(f"the app sent the unsupported message type {kind}")
        elif not self.status:
            raise InvalidResponse("the app sent http.response.body before http.response.start")
        else:
            part = as_bytes(message.get("body", b""))
            more = bool(message.get("more_body", False))
            try:
                await self._send_body(part, more)
            except ClientDisconnected:
                # After its last message, an app may continue with background work. A streaming app must stop.
                if more:
                    raise

    async def _send_body(self, part: bytes, more: bool) -> None:
        if self.exchange.ended:
            self._ignore(part)
        elif not more and len(part) <= PART_BYTES:
            self.send_all(part)
        elif not part:
            self.flush()
        else:
            if not more:
                self.expect(len(part))
            for piece in cut(part):
                if not self.send(piece):
                    await self._wait_for_client(self._has_room)
            if not more:
                self.finish()
        if not more:
            self.is_over = True
        if self._is_done():
            self._wake_waiters()  # wake any task that waits for the response to end
        if more:
            await asyncio.sleep(0)  # let other requests run, even if this client is fast

    def _ignore(self, part: bytes) -> None:
        """Discard body data sent after the response ended. Raise ClientDisconnected if it keeps coming."""
        if part:
            self.send(part)
        self._ignored += 1
        if self._ignored > _IGNORED_MAX:
            raise ClientDisconnected("the response has ended, but the app keeps sending body data")

    def _check_end(self) -> None:
        """Raise an exception if the app returned without completing its response."""
        if self.exchange.ended:
            return
        if self.exchange.is_gone:
            raise ClientDisconnected
        if not self.status:
            raise InvalidResponse("the app returned without sending http.response.start")
        raise InvalidResponse("the app returned without sending a final http.response.body")

    async def _wait_for_client(self, poll: Callable[[], _T | None]) -> _T:
        """Wait for `poll` to return a value. Raises ClientDisconnected if the client stalls or leaves."""
        try:
            async with asyncio.timeout(CLIENT_TIMEOUT_S):
                return await self._wait_for_value(poll)
        except TimeoutError:
            raise ClientDisconnected(f"the client was inactive for {CLIENT_TIMEOUT_S:g} s") from None

    async def _wait_for_value(self, poll: Callable[[], _T | None]) -> _T:
        loop = asyncio.get_running_loop()
        if self._progress is None:
            self._progress = asyncio.Event()
            self.exchange.watch(lambda: _notify(loop, self._wake_waiters))
        while (found := poll()) is None:
            self._progress.clear()
            await self._progress.wait()
        return found

    def _wake_waiters(self) -> None:
        if self._progress is not None:
            self._progress.set()


def _notify(loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
    try:
        loop.call_soon_threadsafe(callback)
    except RuntimeError:
        pass  # the app was stopped, and the loop is closed


def _decoded(headers: Any) -> list[tuple[str, str]]:
    try:
        return [(name.decode("latin-1"), value.decode("latin-1")) for name, value in headers]
    except (TypeError, ValueError, AttributeError):
        raise InvalidResponse("the response headers must be a list of (name, value) pairs of bytes") from None


class WebSocket:
    """The server side of an open WebSocket (RFC 6455), without I/O. `websockets` does the framing."""

    def __init__(self, now: float) -> None:
        self.closed: Close | None = None
        """The close code and reason, or None while open. Once set, send the last frames and disconnect."""
        self._protocol = Protocol(Side.SERVER, max_size=MESSAGE_MAX_BYTES)
        self._fragments = bytearray()
        self._is_text = False
        self._unread: deque[str | bytes] = deque()
        self._unread_bytes = 0
        self.heard(now)

    @property
    def wants_bytes(self) -> bool:
        return self._unread_bytes < _UNREAD_BYTES

    def heard(self, now: float) -> None:
        """Record activity from the client, which postpones the next ping."""
        self.wake_at = now + PING_S
        self._is_pinged = False

    def feed(self, data: bytes, now: float) -> None:
        self.heard(now)
        protocol = self._protocol
        protocol.receive_data(data)
        try:
            for frame in protocol.events_received():
                if isinstance(frame, Frame) and frame.opcode in DATA_OPCODES:
                    self._add(frame)
        except UnicodeDecodeError:
            self.close(CloseCode.INVALID_DATA, "a text message is not valid UTF-8")
        self.closed = self.closed or protocol.close_sent

    def _add(self, frame: Frame) -> None:
        if frame.opcode is not Opcode.CONT:
            self._is_text = frame.opcode is Opcode.TEXT
        self._fragments += frame.data
        if frame.fin:
            message = self._fragments.decode() if self._is_text else bytes(self._fragments)
            self._fragments.clear()
            self._unread.append(message)
            self._unread_bytes += len(message) + _OVERHEAD_BYTES

    def take(self) -> str | bytes | None:
        """Return the client's next message, or None if there is none yet."""
        if not self._unread:
            return None
        message = self._unread.popleft()
        self._unread_bytes -= len(message) + _OVERHEAD_BYTES
        return message

    def send(self, message: str | bytes) -> None:
        """Queue a message for the client. Must not be called after the WebSocket has closed."""
        if isinstance(message, str):
            self._protocol.send_text(message.encode())
        else:
            self._protocol.send_binary(message)

    def close(self, code: int, reason: str = "") -> None:
        """Queue a close frame. The gateway or web server, not this worker, waits for the client's reply."""
        if self.closed is None:
            reason = reason.encode()[:_REASON_MAX_BYTES].decode(errors="ignore")
            self._protocol.fail(code, reason)
            self.closed = Close(code, reason)

    def lose(self) -> None:
        """Mark the WebSocket as closed abnormally, because its input ended without a close frame."""
        if self.closed is None:
            # The client may still be connected, if the cause is a gateway or web server shutting down.
            self._protocol.fail(CloseCode.GOING_AWAY)
            self.closed = Close(CloseCode.ABNORMAL_CLOSURE, "")

    def tick(self, now: float) -> None:
        if self.closed is not None or now < self.wake_at:
            return
        if self._is_pinged and self.wants_bytes:
            self.close(CloseCode.INTERNAL_ERROR, f"no reply to a ping within {PING_S:g} s")
        else:
            self._protocol.send_ping(b"")
            self.wake_at, self._is_pinged = now + PING_S, True

    def outgoing(self) -> bytes:
        return b"".join(self._protocol.data_to_send())


class WebSocketCall(HttpCall):
    """A WebSocket connection to an ASGI app. It behaves like an HTTP request until the app accepts it."""

    def __init__(self, exchange: AppExchange, app_name: str) -> None:
        super().__init__(exchange, app_name)
        self._socket = WebSocket(monotonic())
        self._is_announced = False
        self._reading: asyncio.Task[None] | None = None
        """The task that reads frames from the client; None until the app accepts the connection."""
        self._are_pongs_waiting = False

    async def run(self, app: Callable[..., Awaitable[None]], scope: Message) -> None:
        if self._field("version") != _VERSION or not _KEY.fullmatch(self._field("key")):
            text = f"expected Sec-WebSocket-Version {_VERSION} and a Sec-WebSocket-Key of 16 bytes\n"
            self.exchange.respond(400, [_PLAIN_TEXT, ("sec-websocket-version", _VERSION)], text.encode())
            return
        code = CloseCode.INTERNAL_ERROR
        try:
            await app(self._scope(scope), self.receive, self.send_message)
            code = CloseCode.NORMAL_CLOSURE
        finally:
            if self._reading is not None:
                self._reading.cancel()
                self._socket.close(code)
                self._flush_frames()
        if not (self.status or self._is_done()):
            raise InvalidResponse("the app returned without websocket.accept or websocket.close")
        self._check_end()

    def _field(self, suffix: str) -> str:
        header = f"sec-websocket-{suffix}"
        return ",".join(value for name, value in self.exchange.request.headers if name == header)

    def _scope(self, http_scope: Message) -> Message:
        return {key: value for key, value in http_scope.items() if key != "method"} | {
            "type": "websocket",
            "asgi": {"version": "3.0", "spec_version": "2.4"},
            "scheme": "wss" if http_scope["scheme"] == "https" else "ws",
            # Socket.IO requires the Upgrade and Connection headers.
            "headers": [*http_scope["headers"], (b"upgrade", b"websocket"), (b"connection", b"Upgrade")],
            "subprotocols": self._field("protocol").replace(",", " ").split(),
            "extensions": {_DENIAL: {}},
        }

    async def receive(self) -> Message:
        if not self._is_announced:
            self._is_announced = True
            return {"type": "websocket.connect"}
        return await self._wait_for_value(self._next_message)

    def _next_message(self) -> Message | None:
        socket = self._socket
        if (data := socket.take()) is not None:
            self._wake_waiters()  # the reader may have buffer space again
            return {"type": "websocket.receive", "text" if isinstance(data, str) else "bytes": data}
        if self._is_done():
            socket.lose()
        if (closed := socket.closed) is None:
            return None
        return {"type": "websocket.disconnect", "code": int(closed.code), "reason": closed.reason}

    async def send_message(self, message: Message) -> None:
        kind, is_accepted = message["type"], self._reading is not None
        if kind == "websocket.send" and is_accepted:
            text = message.get("text")
            await self._send(text if isinstance(text, str) else as_bytes(message.get("bytes")))
        elif kind == "websocket.close" and is_accepted:
            self._socket.close(message.get("code") or CloseCode.NORMAL_CLOSURE, message.get("reason") or "")
            self._flush_frames()
        elif kind == "websocket.accept" and not self.status:
            self._accept(message)
        elif kind == "websocket.close" and not self.status:
            self.begin(403, [_PLAIN_TEXT], -1)
            await self._send_body(b"", more=False)
        elif kind.startswith(_DENIAL) and not is_accepted:
            await super().send_message(message | {"type": kind.removeprefix("websocket.")})
        else:
            when = "after" if self.status else "before"
            raise InvalidResponse(f"the app must not send {kind} {when} accepting or rejecting the WebSocket")

    def _accept(self, message: Message) -> None:
        fields = [("sec-websocket-accept", accept_key(self._field("key")))]
        if subprotocol := message.get("subprotocol"):
            fields.append(("sec-websocket-protocol", subprotocol))
        self.begin(101, *checked_headers(fields + _decoded(message.get("headers") or ())))
        self.flush()
        self._reading = asyncio.create_task(self._read())

    async def _send(self, data: str | bytes) -> None:
        if not self._may_send():
            await self._wait_for_client(self._may_send)
            # The client is reading, so it is alive, even if a ping is queued behind much data.
            self._socket.heard(monotonic())
        self._socket.send(data)
        self._flush_frames()
        await asyncio.sleep(0)  # let other requests run, even if this client is fast

    def _may_send(self) -> bool | None:
        if self._socket.closed is not None:
            raise ClientDisconnected("the WebSocket is closed")
        return self._has_room()

    async def _read(self) -> None:
        socket = self._socket
        while socket.closed is None:
            try:
                async with asyncio.timeout(socket.wake_at - monotonic()):
                    await self._wait_for_value(self._read_once)
            except TimeoutError:
                socket.tick(monotonic())
            except ClientDisconnected:
                socket.lose()
            # A client that sends pings but never reads must not fill the memory with pongs.
            self._are_pongs_waiting |= not self._flush_frames()
            self._wake_waiters()
            await asyncio.sleep(0)

    def _read_once(self) -> bool | None:
        """Pass the client's available bytes to the WebSocket parser, or close the WebSocket if this worker is
        being taken out of service. Return True, or None if nothing can be read. Raises ClientDisconnected."""
        exchange, socket = self.exchange, self._socket
        if exchange.has_room():
            self._are_pongs_waiting = False
        if exchange.is_draining:
            socket.close(CloseCode.SERVICE_RESTART)
        elif self._are_pongs_waiting or not socket.wants_bytes or (data := exchange.receive()) is None:
            return None
        elif data:
            socket.feed(data, monotonic())
        else:
            socket.lose()
        return True

    def _flush_frames(self) -> bool:
        """Queue all outgoing WebSocket frames without interleaving. Return False if the buffer is full."""
        exchange, has_room = self.exchange, True
        if data := self._socket.outgoing():
            with suppress(ClientDisconnected):  # the app's next call reports the disconnect
                for piece in cut(data):
                    has_room = exchange.send(piece)
        if self._socket.closed is not None:
            exchange.end()
            self._wake_waiters()
        return has_room
