"""Requests to balancer and servers from an asyncio loop.

What lives here: the bridge between the request/reply pattern's sockets and the
loop of a client or HTTP process. What must not: what is asked, and HTTP. The loop's
thread owns the sockets. No receive is ever wrapped in a cancellation: replies are
taken off the sockets when they are readable, and a caller that no longer waits for one
is passed over.
"""

import asyncio
import random
import time
from collections.abc import Callable
from typing import Any, Final

import zmq

from dws import messages
from dws.errors import DwsError, Unreachable, from_code
from dws.messages import Error, encode
from dws.nodes.observed import PENDING_MAX, Observer, make_calls
from patterns.errors import LocalError
from patterns.zeromq.calls import Calls
from patterns.zeromq.curve import Secure
from patterns.zeromq.sockets import is_readable, make_context

#: Called once: with the reply, or with what became of the request instead.
Answered = Callable[[Any], None]
#: Called once: with the reply's message, still encoded, and its data frame; (None, None): no reply came. If
#: it has a method `hoped_until`, that is asked for a new deadline first.
Replied = Callable[["memoryview | None", "zmq.Frame | None"], None]

_ROUND_ANSWERS: Final = 256
#: Deadlines are looked at this often while requests are pending; a deadline is late by no more.
_EXPIRE_EVERY_S: Final = 0.05


class LoopCalls:
    """Strict request/reply for one event loop. `context` is made and terminated here if none is given.
    secure: as in Calls. rng: for request ids. observer: told of every message."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        context: "zmq.Context[zmq.Socket[bytes]] | None" = None,
        *,
        pending_max: int = PENDING_MAX,
        secure: Secure | None = None,
        rng: random.Random | None = None,
        observer: Observer | None = None,
    ) -> None:
        self.loop = loop
        self._owns_context = context is None
        self._context = context or make_context()
        first_id = (rng or random).getrandbits(63)
        self._calls: Calls[Replied] = make_calls(
            self._context, first_id, self._socket_changed, observer, secure, pending_max=pending_max
        )
        self.expired = 0
        """Requests that were not answered."""
        self._scheduled: set[zmq.Socket[bytes]] = set()
        self._receiving: zmq.Socket[bytes] | None = None
        self._timer: asyncio.TimerHandle | None = None

    def call(self, endpoint: str, message: Any, timeout_s: float, answered: Answered) -> None:
        """Send `message`; `answered` gets the reply message, or a DwsError: the one that an Error reply
        tells, or Unreachable after `timeout_s`. Never called before this returns.

        Raises Unreachable if the endpoint is none, or too many requests are pending already.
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
        """As `call`, for a caller that wants the reply as it came, or its data frame, or sends one."""
        try:
            self._calls.call(endpoint, encode(message), replied, time.monotonic() + timeout_s, data)
            socket = self._calls.link(endpoint)
        except zmq.ZMQError as error:
            raise Unreachable(f"{endpoint!r} cannot be connected to: {error}") from None
        except LocalError:
            raise Unreachable(f"{endpoint} has too many requests to answer already") from None
        # The descriptor tells of a new event once; a send may have consumed the news of a reply. So it is
        # looked, once for all that is sent in a row.
        if socket is not self._receiving:
            self._schedule(socket)
        if self._timer is None:
            self._timer = self.loop.call_later(_EXPIRE_EVERY_S, self._expire)

    def ask(self, endpoint: str, message: Any, timeout_s: float) -> "asyncio.Future[Any]":
        """The reply, to be awaited; raises what `call` would hand over."""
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
        """Close the connection to an endpoint that is gone."""
        self._calls.drop(endpoint)

    def close(self) -> None:
        """Close all sockets; what is still pending is never answered."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._calls.close()
        if self._owns_context:
            self._context.term()

    # -- the loop's callbacks ------------------------------------------------------------------

    def _socket_changed(self, socket: "zmq.Socket[bytes]", added: bool) -> None:
        descriptor = int(socket.getsockopt(zmq.FD))
        if added:
            self.loop.add_reader(descriptor, self._readable, socket)
        else:
            self.loop.remove_reader(descriptor)
            self._scheduled.discard(socket)

    def _schedule(self, socket: "zmq.Socket[bytes]") -> None:
        if socket not in self._scheduled:
            self._scheduled.add(socket)
            self.loop.call_soon(self._again, socket)

    def _again(self, socket: "zmq.Socket[bytes]") -> None:
        if socket in self._scheduled:
            self._scheduled.discard(socket)
            if is_readable(socket):
                self._readable(socket)

    def _readable(self, socket: "zmq.Socket[bytes]") -> None:
        calls = self._calls
        self._receiving = socket
        try:
            for _ in range(_ROUND_ANSWERS):
                if socket.closed:
                    return
                received = calls.receive(socket)
                if received is None:
                    break
                replied, body, frame = received
                replied(body, frame)
        finally:
            self._receiving = None
            # Also if a callback has raised: the descriptor does not tell again of replies that are left.
            if not socket.closed and is_readable(socket):
                self._schedule(socket)

    def _expire(self) -> None:
        requester = self._calls.requester
        self._timer = None
        for _, replied in requester.expire(time.monotonic(), _hoped_until):
            self.expired += 1
            try:
                replied(None, None)
            except Exception as error:
                # The others have left the table, and would never be told.
                self.loop.call_exception_handler({"message": f"{replied!r} failed", "exception": error})
        if len(requester) and self._timer is None:
            self._timer = self.loop.call_later(_EXPIRE_EVERY_S, self._expire)


def _hoped_until(replied: Replied) -> float:
    """A caller that knows that an answer may still come has a method for it."""
    hoped_until = getattr(replied, "hoped_until", None)
    return hoped_until() if hoped_until is not None else 0.0


def _decoded(endpoint: str, body: memoryview) -> Any:
    try:
        message = messages.decode_reply(body)
    except messages.MalformedMessage as error:
        return Unreachable(f"{endpoint} gave no answer that can be read: {error}")
    if type(message) is Error:
        return from_code(message.code, message.text)
    return message
