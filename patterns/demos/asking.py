"""A small request/reply client for the demos. It runs in the caller's event loop and does not retry."""

import time
from collections.abc import Callable
from secrets import randbits
from typing import Any, Final

import zmq

from patterns.demos.processes import FRAME_MAX_BYTES, QUANTUM
from patterns.request_reply import Requester
from patterns.zeromq.calls import Calls
from patterns.zeromq.reactor import Reactor

#: on_reply(tag, body, data frame or b"")
OnReply = Callable[[Any, bytes, bytes], None]
#: on_expired(tag)
OnExpired = Callable[[Any], None]

#: Request ids start at random, so that a predecessor's late reply cannot match, and are short to print well.
_ID_BITS: Final = 16


class Asker:
    """The demos' request/reply client. Call `expire` in every event loop iteration to report timeouts."""

    def __init__(
        self, context: "zmq.Context[zmq.Socket[bytes]]", on_reply: OnReply, on_expired: OnExpired
    ) -> None:
        self.requester: Requester[Any] = Requester(first_id=randbits(_ID_BITS))
        self._calls: Calls[Any] = Calls(
            context, self.requester, self._on_socket, frame_max_bytes=FRAME_MAX_BYTES
        )
        self._on_reply = on_reply
        self._on_expired = on_expired
        self._loop: Reactor | None = None

    def join(self, loop: Reactor) -> None:
        """Set the event loop that polls the sockets. Call this before the first `ask`."""
        self._loop = loop

    def ask(self, endpoint: str, body: bytes, tag: Any, within_s: float) -> int:
        """Send a request and return its id. `tag` is any value, passed to the reply or timeout callback."""
        return self._calls.call(endpoint, body, tag, time.monotonic() + within_s)

    def expire(self, now: float) -> None:
        for _, tag in self.requester.expire(now):
            self._on_expired(tag)

    def close(self) -> None:
        self._calls.close()

    def _on_socket(self, socket: "zmq.Socket[bytes]", added: bool) -> None:
        assert self._loop is not None, "no event loop is set; call Asker.join(loop) before sending a request"
        if added:
            self._loop.add(socket, lambda limit: self._drain(socket, limit), QUANTUM)
        else:
            self._loop.remove(socket)

    def _drain(self, socket: "zmq.Socket[bytes]", limit: int) -> None:
        for _ in range(limit):
            received = self._calls.receive(socket)
            if received is None:
                return
            tag, body, data = received
            self._on_reply(tag, bytes(body), b"" if data is None else data.bytes)
