"""The server's side of an open WebSocket (RFC 6455): bytes and times in, messages and bytes out.

The library websockets does the framing. What must not live here: clocks, waiting, ASGI (asgi_websocket.py).

Guarantees
  - Messages come out whole and in order, also those that came just before the end.
  - A message over MESSAGE_MAX_BYTES, bad text or a bad frame closes it, with the code that says so.
  - A silent visitor is pinged, and given up if it stays silent; never while its bytes wait for the app.
"""

from collections import deque
from typing import Final

from websockets.frames import DATA_OPCODES, Close, CloseCode, Frame, Opcode
from websockets.protocol import Protocol, Side

from dws.limits import KIB, MIB

MESSAGE_MAX_BYTES: Final = 16 * MIB
#: Of silence until a ping, and again until the end. Proxies cut a connection that is idle for a minute.
PING_S: Final = 20.0
#: Of messages that the app has not taken.
_UNREAD_BYTES: Final = 256 * KIB
#: What a message counts besides its length: empty ones take memory, too.
_OVERHEAD_BYTES: Final = 64
_REASON_MAX_BYTES: Final = 123


class WebSocket:
    def __init__(self, now: float) -> None:
        self.closed: Close | None = None
        """Why it has ended. After the next `outgoing` the connection is to be closed."""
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
        """The visitor has given a sign of life."""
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
            self.close(CloseCode.INVALID_DATA, "a text message is no UTF-8")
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
        """The visitor's next message, if one has come."""
        if not self._unread:
            return None
        message = self._unread.popleft()
        self._unread_bytes -= len(message) + _OVERHEAD_BYTES
        return message

    def send(self, message: str | bytes) -> None:
        """Not once it is closed."""
        if isinstance(message, str):
            self._protocol.send_text(message.encode())
        else:
            self._protocol.send_binary(message)

    def close(self, code: int, reason: str = "") -> None:
        """The visitor's reply is not waited for: the HTTP process lingers for it."""
        if self.closed is None:
            reason = reason.encode()[:_REASON_MAX_BYTES].decode(errors="ignore")
            self._protocol.fail(code, reason)
            self.closed = Close(code, reason)

    def lose(self) -> None:
        """No more bytes come. If that is because the HTTP process ends, the visitor still hears of it."""
        if self.closed is None:
            self._protocol.fail(CloseCode.GOING_AWAY)
            self.closed = Close(CloseCode.ABNORMAL_CLOSURE, "")

    def tick(self, now: float) -> None:
        if self.closed is not None or now < self.wake_at:
            return
        if self._is_pinged and self.wants_bytes:
            self.close(CloseCode.INTERNAL_ERROR, f"no answer to a ping in {PING_S:g} s")
        else:
            self._protocol.send_ping(b"")
            self.wake_at, self._is_pinged = now + PING_S, True

    def outgoing(self) -> bytes:
        return b"".join(self._protocol.data_to_send())
