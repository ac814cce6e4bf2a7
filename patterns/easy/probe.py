"""A non-blocking raw connection that reads the first bytes of a peer whose ZeroMQ handshake failed."""

import time
from contextlib import suppress
from typing import Final

import zmq

from patterns.easy.loops import Loop
from patterns.zeromq.endpoints import Dialer
from patterns.zeromq.handshake import GREETING, GREETING_BYTES
from patterns.zeromq.sockets import is_readable, make_socket

#: ZeroMQ peers send first. A peer that is silent this long gets an HTTP request, to which most servers reply.
_SILENT_S: Final = 0.2
_WITHIN_S: Final = 1.0
_REQUEST: Final = b"OPTIONS * HTTP/1.0\r\n\r\n"


class Probe:
    """A raw connection that collects a peer's first bytes in `said`, to identify the type of server."""

    def __init__(self, loop: Loop, endpoint: str) -> None:
        self.said = b""
        self._loop = loop
        self._peer = b""
        self._request_at: float | None = None
        self._end_at = time.monotonic() + _WITHIN_S
        self._socket = make_socket(loop.context, zmq.STREAM, frame_max_bytes=1 << 16)
        Dialer(self._socket, endpoint).close()  # a probe is too short to follow a host name
        loop.add(self._socket, self._receive)

    def tick(self, now: float) -> None:
        if self._request_at is not None and now >= self._request_at:
            self._send(_REQUEST)

    def wake_at(self) -> float:
        return min(self._request_at or self._end_at, self._end_at)

    def is_over(self, now: float) -> bool:
        return now >= self._end_at or len(self.said) >= GREETING_BYTES or self.said.endswith(b"\n")

    def close(self) -> None:
        self._loop.remove(self._socket)
        self._socket.close(0)

    def _receive(self, _limit: int) -> None:
        if not is_readable(self._socket):
            return
        peer, more = self._socket.recv_multipart()
        # The first empty message signals the connect, and the second signals the disconnect.
        if not self._peer:
            self._peer, self._request_at = peer, time.monotonic() + _SILENT_S
        elif not more:
            self._end_at = 0.0
        elif not self.said and more[0] == GREETING[0]:
            self._send(GREETING)
        self.said += more

    def _send(self, words: bytes) -> None:
        self._request_at = None
        with suppress(zmq.ZMQError):  # the peer has disconnected, which the next message reports
            self._socket.send_multipart([self._peer, words], zmq.NOBLOCK)
