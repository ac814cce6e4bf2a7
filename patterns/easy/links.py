"""Both ends of the connections that everything here has: a DEALER to each endpoint, a ROUTER for all.

What lives here: connecting, binding, and whether a connection stands. What must not:
what is said on it.

Each connection has a socket of its own. When it breaks, the socket goes, with all that it had not sent: so
nothing that was given up reaches the next server there, and what was asked is known to be unanswered.
"""

import logging
import secrets
import struct
import time
from collections.abc import Callable, Iterable
from math import inf
from typing import Any, Final, NamedTuple, Protocol

import zmq

from patterns.easy.loops import Loop, Socket
from patterns.easy.values import FRAMES_MAX_BYTES, MESSAGE_MAX_BYTES
from patterns.errors import RemoteError
from patterns.request_reply import HEADER_BYTES, Replier, Requester
from patterns.zeromq.calls import Calls
from patterns.zeromq.service import Answer, Service
from patterns.zeromq.sockets import Monitor, make_socket

_log: Final = logging.getLogger("patterns.easy")

_FRAME_MAX_BYTES: Final = MESSAGE_MAX_BYTES + FRAMES_MAX_BYTES
#: Requests that await a reply, of all connections of one object: for more, first look at `has_room`.
#: Sockets queue more than these, since a message that one has no room for would be lost.
_ASKED_MAX: Final = 50_000
_HWM: Final = 2 * _ASKED_MAX

#: Until it is logged that nobody listens at an endpoint.
_AWAITED_S: Final = 3.0
#: After a connection broke, until it is looked whose it was: its socket learns that last.
_LOOK_S: Final = 0.05
#: A reply that nobody awaits, which every requester drops.
_TO_NOTHING: Final = Replier().reply(bytes(HEADER_BYTES), b"")

#: Takes the reply's body; None: there will be none, since it is too late or the connection broke.
Reply = Callable[[memoryview | None], object]


def bound(loop: Loop, endpoint: str, answer: Answer, owed_max: int) -> Service:
    """A ROUTER there, whose requests `answer` gets; OSError if it cannot be.

    owed_max: requests that await an answer, in all; over it `defer` refuses.
    """
    socket = make_socket(loop.context, zmq.ROUTER, frame_max_bytes=_FRAME_MAX_BYTES, hwm=_HWM)
    try:
        socket.bind(endpoint)
    except zmq.ZMQError as error:
        raise OSError(error.errno, f"cannot listen at {endpoint}: {error.strerror}") from None

    def guarded(peer: bytes, frame: bytes, body: memoryview, data: zmq.Frame | None) -> None:
        try:
            answer(peer, frame, body, data)
        except (RemoteError, struct.error, ValueError):
            service.counters["makes-no-sense"] += 1

    service = Service(socket, Replier(owed_max=owed_max, owed_max_peer=owed_max), guarded, _ignore)
    loop.add(socket, service.drain)
    return service


def _ignore(_peer: bytes, _frame: bytes, _reason: str) -> None:
    """What is no request of ours gets no answer: its sender's deadline tells it."""


class Absences:
    """Notices which peers of a ROUTER are gone: what is sent to them has no way.

    peers: those that are to be looked after. gone: told of each, and may be told again.
    """

    def __init__(
        self,
        loop: Loop,
        router: Service,
        peers: Callable[[], Iterable[bytes]],
        gone: Callable[[bytes], object],
    ) -> None:
        self._router = router
        self._peers = peers
        self._gone = gone
        self._monitor = Monitor(router.socket)
        self._look_at: float | None = None
        loop.add(self._monitor.socket, self._watch)

    def send(self, peer: bytes, frame: bytes) -> None:
        """A reply."""
        before = self._router.counters["reply-dropped-gone"]
        self._router.send(peer, frame)
        if self._router.counters["reply-dropped-gone"] > before:
            self._gone(peer)

    def tick(self, now: float) -> None:
        if self._look_at is not None and now >= self._look_at:
            self._look_at = None
            for peer in set(self._peers()):
                self.send(peer, _TO_NOTHING)

    def wake_at(self) -> float | None:
        return self._look_at

    def _watch(self, _limit: int) -> int:
        if not all(self._monitor.drain()):
            self._look_at = time.monotonic() + _LOOK_S
        return 0


class Promise(Protocol):
    """A future, of threads or of asyncio."""

    def done(self) -> bool: ...
    def set_result(self, result: Any, /) -> None: ...
    def set_exception(self, exception: BaseException, /) -> None: ...
    def exception(self) -> BaseException | None: ...


def earliest(*times: float | None) -> float | None:
    return min((at for at in times if at is not None), default=None)


class _Asked(NamedTuple):
    endpoint: str
    reply: Reply


class Links:
    """told(endpoint, stands): a connection came up, or went down. Then all that was asked on it has had
    its None."""

    def __init__(self, loop: Loop, told: Callable[[str, bool], object]) -> None:
        self._loop = loop
        self._told = told
        self._requester: Requester[_Asked] = Requester(secrets.randbits(63), pending_max=_HWM)
        self._calls = Calls(loop.context, self._requester, self._on_socket, frame_max_bytes=_FRAME_MAX_BYTES)
        self._monitors: dict[Socket, Monitor] = {}
        self._standing: set[str] = set()
        # Those that do not stand, and when that is logged; inf: it was.
        self._awaited: dict[str, float] = {}

    def connect(self, endpoint: str) -> None:
        """And again whenever the connection breaks."""
        self._awaited[endpoint] = time.monotonic() + _AWAITED_S
        monitors: list[Monitor] = []

        def prepare(socket: Socket) -> None:
            socket.set_hwm(_HWM)
            monitors.append(Monitor(socket))

        socket = self._calls.link(endpoint, prepare)
        self._monitors[socket] = monitor = monitors[0]
        self._loop.add(monitor.socket, lambda _limit: self._watch(endpoint, monitor))

    def stands(self, endpoint: str) -> bool:
        return endpoint in self._standing

    def has_room(self) -> bool:
        return len(self._requester) < _ASKED_MAX

    def ask(self, endpoint: str, body: bytes, reply: Reply, deadline: float) -> None:
        self._calls.call(endpoint, body, _Asked(endpoint, reply), deadline)

    def tick(self, now: float) -> None:
        for _, asked in self._requester.expire(now):
            asked.reply(None)
        for endpoint, tell_at in self._awaited.items():
            if now >= tell_at:
                self._awaited[endpoint] = inf
                _log.warning("nobody listens at %s; waiting", endpoint)

    def wake_at(self) -> float | None:
        return earliest(self._requester.wake_at(), *self._awaited.values())

    def _on_socket(self, socket: Socket, added: bool) -> None:
        if added:
            self._loop.add(socket, lambda limit: self._receive(socket, limit))
            return
        monitor = self._monitors.pop(socket)
        self._loop.remove(monitor.socket)
        monitor.close()
        self._loop.remove(socket)

    def _receive(self, socket: Socket, limit: int) -> int:
        for handled in range(limit):
            received = self._calls.receive(socket)
            if received is None:
                return handled
            received[0].reply(received[1])
        return limit

    def _watch(self, endpoint: str, monitor: Monitor) -> int:
        for stands in monitor.drain():
            if stands:
                self._standing.add(endpoint)
                self._awaited.pop(endpoint, None)
            else:
                self._standing.discard(endpoint)
                self._calls.drop(endpoint)
                self._requester.hasten(lambda asked: asked.endpoint == endpoint)
                self.tick(time.monotonic())
                self.connect(endpoint)
            self._told(endpoint, stands)
            if not stands:
                break
        return 0
