"""The server side of an open WebSocket (RFC 6455), without I/O. The `websockets` library does the framing.

Guarantees
  - Messages are delivered whole and in order, including those received just before the close.
  - An oversized message, invalid UTF-8 or an invalid frame closes the connection with the matching code.
  - A silent client is pinged and then disconnected, but never while its data is waiting for the app.
"""

from collections import deque
from typing import Final

from websockets.frames import DATA_OPCODES, Close, CloseCode, Frame, Opcode
from websockets.protocol import Protocol, Side

from dws.protocol.limits import KIB, MIB

#: The limit on one message from the client. A larger one closes the connection with code 1009.
MESSAGE_MAX_BYTES: Final = 16 * MIB
#: The idle time before a ping, and the timeout for its pong. Proxies close connections idle for a minute.
PING_S: Final = 20.0
#: Reading pauses while the app has this much unread message data.
_UNREAD_BYTES: Final = 256 * KIB
#: Added to the size of each message, because empty messages also use memory.
_OVERHEAD_BYTES: Final = 64
_REASON_MAX_BYTES: Final = 123


class WebSocket:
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
