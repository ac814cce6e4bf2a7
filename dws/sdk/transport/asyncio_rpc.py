"""Request/reply over ZeroMQ sockets from an asyncio event loop.

The loop's thread owns the sockets. Replies are read when a socket becomes readable, so a receive is never
cancelled. A reply is dropped if its caller has stopped waiting.
"""

import asyncio
import random
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import zmq

from dws.errors import DwsError, Unreachable
from dws.protocol import messages
from dws.protocol.messages import Error, encode
from dws.sdk.transport.trace_hooks import Observer, make_calls
from patterns.errors import LocalError
from patterns.zeromq.calls import Calls
from patterns.zeromq.curve import Secure
from patterns.zeromq.loop_readers import readers_of
from patterns.zeromq.sockets import is_readable, make_context

if TYPE_CHECKING:
    from dws.sdk.tunnel.bridge import Bridge

#: Called once, with the decoded reply or a DwsError.
Answered = Callable[[Any], None]
#: Called once, with the encoded reply and its data frame, or with (None, None) after a timeout. If the
#: callback has a `hoped_until` method, that method can extend the deadline first.
Replied = Callable[["memoryview | None", "zmq.Frame | None"], None]

_REPLIES_PER_ROUND: Final = 256
#: The interval between timeout checks while requests are pending. A timeout fires at most this late.
_EXPIRE_EVERY_S: Final = 0.05


class LoopCalls:
    """Sends requests from one event loop, and delivers exactly one reply or timeout for each.

    Without a `context`, it creates and owns one. `secure` configures each socket's encryption, `rng`
    generates request ids, and `observer` is notified of every message. A `bridge` carries all requests.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        context: "zmq.Context[zmq.Socket[bytes]] | None" = None,
        *,
        secure: Secure | None = None,
        rng: random.Random | None = None,
        observer: Observer | None = None,
        bridge: "Bridge | None" = None,
    ) -> None:
        self.loop = loop
        self._bridge = bridge
        self._readers = readers_of(loop)
        self._owns_context = context is None
        self.context = context or make_context()
        first_id = (rng or random).getrandbits(63)
        self._calls: Calls[Replied] = make_calls(
            self.context, first_id, self._socket_changed, observer, secure,
            connect=bridge.connect if bridge else None,
        )  # fmt: skip
        self.expired = 0
        self._scheduled: set[zmq.Socket[bytes]] = set()
        self._receiving: zmq.Socket[bytes] | None = None
        self._timer: asyncio.TimerHandle | None = None

    @property
    def cluster(self) -> bytes:
        """The id of the cluster that replied first, or NO_REALM. Other clusters reject the requests."""
        return self._calls.requester.realm

    def call(self, endpoint: str, message: Any, timeout_s: float, answered: Answered) -> None:
        """Send `message`, and later call `answered` with the reply or a DwsError (Unreachable on timeout).

        Raises Unreachable if the endpoint is invalid or too many requests are pending.
        """

        def replied(body: "memoryview | None", _: "zmq.Frame | None") -> None:
            if body is None:
                answered(Unreachable(self._silence_text(endpoint, timeout_s)))
            else:
                answered(_decoded(endpoint, body))

        self.send(endpoint, message, timeout_s, replied)

    def _silence_text(self, endpoint: str, waited_s: float) -> str:
        return f"no answer from {endpoint} in {waited_s:g} s"

    def send(
        self, endpoint: str, message: Any, timeout_s: float, replied: Replied, data: bytes | None = None
    ) -> None:
        """Send a request with an optional data frame, and pass the undecoded reply to `replied`."""
        route = self.route(endpoint, message)
        try:
            self._calls.call(route, encode(message), replied, time.monotonic() + timeout_s, data)
            socket = self._calls.link(route)
        except zmq.ZMQError as error:
            raise Unreachable(f"cannot connect to {endpoint!r}: {error}") from None
        except LocalError:
            raise Unreachable(f"cannot send to {endpoint}: too many requests are pending") from None
        # The socket's descriptor is edge-triggered, and a send can consume the event of a reply.
        if socket is not self._receiving and socket not in self._scheduled and is_readable(socket):
            self._schedule(socket)
        if self._timer is None:
            self._timer = self.loop.call_later(_EXPIRE_EVERY_S, self._expire)

    def route(self, endpoint: str, message: object) -> str:
        """Return the endpoint through which a message for the node at `endpoint` is sent."""
        return endpoint

    def ask(self, endpoint: str, message: Any, timeout_s: float) -> "asyncio.Future[Any]":
        """Send a request and return a future for its reply. An error reply or timeout raises a DwsError."""
        future: asyncio.Future[Any] = self.loop.create_future()

        def answered(answer: Any) -> None:
            if future.done():
                return
            if isinstance(answer, DwsError):
                future.set_exception(answer)
            else:
                future.set_result(answer)

        self.call(endpoint, message, timeout_s, answered)
        return future

    def drop(self, endpoint: str) -> None:
        self._calls.drop(endpoint)

    def close(self) -> None:
        """Close all sockets. The callbacks of pending requests are never called."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._bridge is not None:
            self._bridge.close()
        self._calls.close()
        if self._owns_context:
            self.context.term()

    def _socket_changed(self, socket: "zmq.Socket[bytes]", added: bool) -> None:
        descriptor = int(socket.getsockopt(zmq.FD))
        if added:
            self._readers.add_reader(descriptor, partial(self._readable, socket))
        else:
            self._readers.remove_reader(descriptor)
            self._scheduled.discard(socket)

    def _schedule(self, socket: "zmq.Socket[bytes]") -> None:
        if socket not in self._scheduled:
            self._scheduled.add(socket)
            self.loop.call_soon(self._check_socket, socket)

    def _check_socket(self, socket: "zmq.Socket[bytes]") -> None:
        if socket in self._scheduled:
            self._scheduled.discard(socket)
            self._readable(socket)

    def _readable(self, socket: "zmq.Socket[bytes]") -> None:
        self._receiving = socket
        is_drained = False
        try:
            is_drained = self._receive(socket)
        finally:
            self._receiving = None
            # Even if a callback raised: the descriptor will not signal the remaining replies again.
            if not (is_drained or socket.closed):
                self._schedule(socket)

    def _receive(self, socket: "zmq.Socket[bytes]") -> bool:
        """Deliver a limited number of replies, and return True if the socket has no more."""
        for _ in range(_REPLIES_PER_ROUND):
            if (received := self._calls.receive(socket)) is not None:
                replied, body, frame = received
                replied(body, frame)
            if socket.closed or not is_readable(socket):
                return True
        return False

    def _expire(self) -> None:
        requester = self._calls.requester
        self._timer = None
        for _, replied in requester.expire(time.monotonic(), _hoped_until):
            self.expired += 1
            try:
                replied(None, None)
            except Exception as error:
                # Keep going: the other expired requests are already removed and would never be notified.
                self.loop.call_exception_handler({"message": f"{replied!r} failed", "exception": error})
        if len(requester) and self._timer is None:
            self._timer = self.loop.call_later(_EXPIRE_EVERY_S, self._expire)


def _hoped_until(replied: Replied) -> float:
    hoped_until = getattr(replied, "hoped_until", None)
    return hoped_until() if hoped_until is not None else 0.0


def _decoded(endpoint: str, body: memoryview) -> Any:
    try:
        message = messages.decode_reply(body)
    except messages.MalformedMessage as error:
        return Unreachable(f"{endpoint} sent a malformed reply: {error}")
    if type(message) is Error:
        return message.exception()
    return message
