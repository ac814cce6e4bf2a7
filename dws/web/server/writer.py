"""The output queue of a connection, which preserves order and applies backpressure.

A slow client needs only one small buffer of its own, however large the response is: queued bytes are held by
reference, and files are sent with sendfile unless the connection uses TLS.
"""

import asyncio
import fcntl
import sys
import termios
from abc import ABC, abstractmethod
from collections import deque
from contextlib import suppress
from socket import IPPROTO_TCP
from typing import Final, Protocol

from dws.primitives.minimum_rate import PAUSE_MAX_S, MinimumRate
from dws.protocol.limits import KIB, MIB
from dws.web.server.budget import Claim, SharedBudget
from dws.web.server.tls import Tls

#: The bytes that are copied at once, for encryption or to combine small writes.
PIECE_BYTES: Final = 64 * KIB
#: A client that takes this much between two ticks gets larger pieces, which save CPU time.
_FAST_CLIENT_BYTES: Final = 2 * MIB
_LARGE_PIECE_BYTES: Final = 256 * KIB
#: The unsent bytes that the kernel may hold for a client. By default it takes megabytes, which count towards
#: a container's memory, and behind which the other responses of an HTTP/2 connection would wait.
UNSENT_MAX_BYTES: Final = 64 * KIB
#: The limit for sendfile to a fast client, which copies nothing. The process then wakes up less often.
_FAST_UNSENT_MAX_BYTES: Final = 2 * MIB
#: From linux/tcp.h. Pythons that were built for an old C library, such as conda-forge's, lack this name.
TCP_NOTSENT_LOWAT: Final = 25
#: The bytes sent to one client before yielding to other connections.
_TURN_BYTES: Final = 2 * MIB
#: The bytes that are copied for a full socket, only so that the transport reports when it is writable again.
_PROBE_BYTES: Final = 4 * KIB
#: A client that accepts no bytes for this long is disconnected.
STALLED_S: Final = PAUSE_MAX_S


class ClientGone(Exception):
    """The client has disconnected before its request body or the response was complete."""


class Content(Protocol):
    """Bytes that their owner keeps, for example in an open file. The methods raise OSError."""

    def send(self, socket: int, start: int, end: int) -> int: ...
    def read(self, start: int, end: int) -> bytes: ...


class ContentRange:
    """The bytes of a `Content` that are still to be sent, and are read when the client can take them."""

    def __init__(self, content: Content, start: int, end: int) -> None:
        self._content = content
        self._start, self._end = start, end

    def __len__(self) -> int:
        return self._end - self._start

    def send(self, socket: int) -> int:
        """Send as many bytes as the socket accepts now, and return their number."""
        try:
            sent = self._content.send(socket, self._start, min(self._end, self._start + _TURN_BYTES))
        except BlockingIOError:
            return 0
        self._start += sent
        return sent

    def read(self, max_bytes: int = PIECE_BYTES) -> bytes:
        if not (piece := self._content.read(self._start, min(self._end, self._start + max_bytes))):
            raise OSError("a file was truncated while it was being sent")
        self._start += len(piece)
        return piece


def undelivered_bytes(transport: asyncio.WriteTransport, descriptor: int) -> int:
    """Return the output that the peer has not acknowledged."""
    in_kernel = int.from_bytes(fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
    return transport.get_write_buffer_size() + in_kernel


class OutputQueue(ABC):
    """The unsent output of a connection or of an HTTP/2 stream, for which its producers can wait."""

    # Most queues never change these, so class attributes save time per request.
    waiting_bytes = 0
    is_blocked = False
    """True while the socket is full, so that the asyncio transport has to buffer output."""
    _changed: asyncio.Event | None = None
    _waiting: deque[bytes | memoryview | ContentRange]

    @abstractmethod
    def is_closing(self) -> bool:
        """Return True once nothing more can be sent."""

    def add(self, part: bytes | memoryview | ContentRange) -> None:
        if size_bytes := len(part):
            self._waiting.append(part)
            self.waiting_bytes += size_bytes

    async def wait_writable(self) -> None:
        """Wait until the queue has capacity for more output. Raises ClientGone."""
        while self.waiting_bytes >= PIECE_BYTES:
            await self._change()
        if self.is_closing():
            raise ClientGone

    async def drained(self) -> None:
        """Wait until all bytes have left the queue and the transport, or were discarded."""
        while (self.waiting_bytes or self.is_blocked) and not self.is_closing():
            await self._change()

    def discard(self) -> None:
        self._waiting.clear()
        self.waiting_bytes = 0
        self._notify()

    async def _change(self) -> None:
        self._changed = self._changed or asyncio.Event()
        await self._changed.wait()

    def _notify(self) -> None:
        if self._changed is not None:
            self._changed.set()
            self._changed = None


class ResponseWriter(OutputQueue):
    """The output queue of one connection. `socket` is the transport's file descriptor."""

    def __init__(
        self, transport: asyncio.Transport, socket: int, tls: Tls | None, spare_buffers: SharedBudget
    ) -> None:
        self.tls = tls
        transport.set_write_buffer_limits(0)
        self._transport = transport
        self._socket = socket
        self._waiting = deque()
        self._sent_bytes = self._bytes_at_tick = 0
        #: Large pieces need a spare buffer, because one stays in memory if the client stalls.
        self._spare_buffer = Claim(spare_buffers)
        self._unsent_max_bytes = UNSENT_MAX_BYTES
        self._rate = MinimumRate()
        #: When the socket was last found full, and the bytes that the client had received until then.
        self._checked: tuple[float, int] | None = None

    def is_closing(self) -> bool:
        return self._transport.is_closing()

    def piece_bytes(self) -> int:
        """Return how much to write at once."""
        if not self._spare_buffer.amount and self._is_fast():
            self._spare_buffer.try_add(1)
        return _LARGE_PIECE_BYTES if self._spare_buffer.amount else PIECE_BYTES

    def _is_fast(self) -> bool:
        return self._sent_bytes - self._bytes_at_tick >= _FAST_CLIENT_BYTES

    def tick(self) -> None:
        """Give up the spare buffer if the client has slowed down. Call this once a second."""
        if not (self.is_blocked or self._is_fast()):
            self._spare_buffer.release()
            self._limit_unsent(UNSENT_MAX_BYTES)
        self._bytes_at_tick = self._sent_bytes

    def _limit_unsent(self, max_bytes: int) -> None:
        if max_bytes != self._unsent_max_bytes and not self._transport.is_closing():
            self._unsent_max_bytes = max_bytes
            with suppress(OSError):  # only TCP has this option
                self._transport.get_extra_info("socket").setsockopt(IPPROTO_TCP, TCP_NOTSENT_LOWAT, max_bytes)

    def send(self, piece: bytes | memoryview) -> None:
        """Send a piece without queueing it, for a caller that keeps its own queues and heeds `is_blocked`."""
        if not self._transport.is_closing():
            self._transport.writelines([piece] if self.tls is None else self.tls.encrypt(piece))
            self._sent_bytes += len(piece)

    def flush(self) -> None:
        """Send queued output until the socket is full or it is another connection's turn. Raises OSError."""
        waiting, until_bytes = self._waiting, self._sent_bytes + _TURN_BYTES
        while waiting:
            if self._transport.is_closing():
                self.discard()
                return
            if self.is_blocked or self._sent_bytes >= until_bytes:
                break
            if isinstance(first := waiting[0], ContentRange):
                self.waiting_bytes -= self._send_file(first)
            else:
                if len(piece := first) == self.waiting_bytes <= PIECE_BYTES:
                    waiting.popleft()
                else:
                    piece = self._piece()
                self.waiting_bytes -= len(piece)
                self.send(piece)
        if self._changed is not None and not waiting:
            self._notify()

    def unblock(self) -> None:
        """Allow writing again, now that the transport's write buffer is empty."""
        self.is_blocked = False
        if not self._waiting:
            self._notify()

    def _piece(self) -> bytes | memoryview:
        """Dequeue the next piece to write: several small parts joined, or one large part without copying."""
        parts: list[bytes | memoryview] = []
        waiting, size_bytes, max_bytes = self._waiting, 0, self.piece_bytes()
        while waiting and not isinstance(part := waiting[0], ContentRange):
            size_bytes += len(part)
            if size_bytes > max_bytes:
                if parts:
                    break
                if self.tls is not None:
                    view = memoryview(part)
                    waiting[0] = view[max_bytes:]
                    return view[:max_bytes]
            parts.append(part)
            waiting.popleft()
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def _send_file(self, file: ContentRange) -> int:
        if (piece_bytes := self.piece_bytes()) > PIECE_BYTES and self.tls is None:
            self._limit_unsent(_FAST_UNSENT_MAX_BYTES)
        sent = file.send(self._socket) if self.tls is None else 0
        self._sent_bytes += sent
        if not sent:
            self.send(piece := file.read(_PROBE_BYTES if self.tls is None else piece_bytes))
            sent = len(piece)
        if not len(file):
            self._waiting.popleft()
        return sent

    def is_stalled(self, now: float) -> bool:
        """Return True if the client has fallen below the minimum rate. Call this regularly."""
        if not self.is_blocked:
            if self._checked is not None:
                self._checked, self._rate = None, MinimumRate()
            return False
        # Include the kernel's buffer: a slow client can read from it for minutes before writes resume.
        received_bytes = self._sent_bytes - undelivered_bytes(self._transport, self._socket)
        checked_at, earlier_bytes = self._checked or (now, received_bytes)
        self._checked = now, received_bytes
        return not self._rate.update(now - checked_at, max(0, received_bytes - earlier_bytes))

    def discard(self) -> None:
        self._spare_buffer.release()
        super().discard()
