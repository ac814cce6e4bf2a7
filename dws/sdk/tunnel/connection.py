"""One open WebSocket to a gateway, which sends and receives envelopes without blocking."""

import ssl
import time
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from websockets.frames import DATA_OPCODES, CloseCode, Frame
from websockets.protocol import State

from dws.client.tunnel import PIECE_MAX_BYTES, PING_EVERY_S, REPLY_MAX_BYTES, Envelope, EnvelopeReader
from dws.errors import DwsError, GatewayUnreachable, NotAllowed, OverBound
from dws.primitives.printable import printable
from dws.sdk.tunnel.handshake import Opened

_SILENCE_MAX_S: Final = 5 * PING_EVERY_S
_WOULD_BLOCK: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
#: The reads after which requests get their turn.
_READS_PER_ROUND: Final = 64


class Connection:
    """Its methods raise OSError or DwsError once the connection has ended."""

    def __init__(self, url: str, opened: Opened) -> None:
        self.socket = opened.socket
        self.socket.setblocking(False)
        self._url = url
        self._protocol = opened.protocol
        self._reader = EnvelopeReader(REPLY_MAX_BYTES)
        self._pieces: Iterator[bytes | memoryview] = iter(())
        self._unsent: deque[memoryview] = deque()
        self._heard_at = time.monotonic()

    def send(self, envelope: Envelope) -> None:
        """Queue an envelope. Call this only after `flush` has returned True."""
        self._pieces = envelope.pieces()

    def flush(self) -> bool:
        """Write as much as the socket accepts, and return True if nothing is left."""
        unsent = self._unsent
        while True:
            unsent.extend(map(memoryview, self._protocol.data_to_send()))
            while unsent:
                try:
                    sent_bytes = self.socket.send(unsent[0])
                except _WOULD_BLOCK:
                    return False
                if rest := unsent.popleft()[sent_bytes:]:
                    unsent.appendleft(rest)
            if (piece := next(self._pieces, None)) is None:
                return True
            self._protocol.send_binary(piece)

    def receive(self) -> Iterator[Envelope]:
        """Yield the envelopes that have arrived."""
        for _ in range(_READS_PER_ROUND):
            try:
                data = self.socket.recv(PIECE_MAX_BYTES)
            except _WOULD_BLOCK:
                if time.monotonic() - self._heard_at > _SILENCE_MAX_S:
                    raise TimeoutError(f"the gateway was silent for {_SILENCE_MAX_S:g} s") from None
                return
            self._heard_at = time.monotonic()
            self._protocol.receive_data(data)
            for frame in self._protocol.events_received():
                if isinstance(frame, Frame) and frame.opcode in DATA_OPCODES:
                    self._reader.feed(frame.data)
                    yield from iter(self._reader.take, None)
            if not data or self._protocol.state is not State.OPEN:
                raise self._close_error()

    def close(self) -> None:
        with self.socket, suppress(OSError):  # the gateway also notices a connection that just ends
            if self._protocol.state is State.OPEN and self.flush():
                self._protocol.send_close(CloseCode.NORMAL_CLOSURE)
                self.flush()

    def _close_error(self) -> DwsError:
        if (close := self._protocol.close_rcvd) is None:
            return GatewayUnreachable(f"lost the connection to {self._url}")
        text = f"{self._url} closed the connection: {printable(close.reason) or close.code}"
        if close.code == CloseCode.POLICY_VIOLATION:
            return NotAllowed(text)
        return OverBound(text) if close.code == CloseCode.MESSAGE_TOO_BIG else GatewayUnreachable(text)
