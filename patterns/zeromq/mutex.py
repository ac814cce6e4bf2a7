"""Runs a mutual exclusion algorithm over ZeroMQ, with one PULL socket and one PUSH socket per peer.

Sends never block. If a queue is full, the message is counted and dropped, which the algorithms tolerate. PUSH
queues messages for a disconnected member, and the algorithms discard those that arrive too late.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

import zmq

from patterns.errors import LocalError, RemoteError
from patterns.ids import demand_id
from patterns.mutex.coordinator import Coordinator
from patterns.mutex.interface import (
    HEADER_BYTES,
    MEMBERS_MAX,
    Effect,
    Granted,
    Lost,
    Mutex,
    Send,
    pack,
    parse,
)
from patterns.zeromq import endpoints
from patterns.zeromq.sockets import make_socket

FRAME_MAX_BYTES: Final = HEADER_BYTES + 2 * MEMBERS_MAX
#: Maximum number of messages queued per member. The algorithms resend important messages.
HWM: Final = 100
#: Maximum number of queued messages handled before timeouts, so that a paused node catches up first.
_CATCH_UP_MAX: Final = 1000


class MutexNode:
    """Runs a distributed lock's client or coordinator over ZeroMQ. `realm` is the lock's 16-byte id.

    The callbacks `on_granted(fencing token, expiry time)` and `on_lost(fencing token, reason)` are called
    synchronously from the methods `request`, `refused`, `drain` and `tick`.
    """

    def __init__(
        self,
        context: "zmq.Context[zmq.Socket[bytes]]",
        machine: Mutex | Coordinator,
        realm: bytes,
        bind: str,
        clock: Callable[[], float],
        on_granted: Callable[[int, float | None], None],
        on_lost: Callable[[int, str], None],
    ) -> None:
        self.machine = machine
        self._mutex = None if isinstance(machine, Coordinator) else machine
        self.counters: Counter[str] = Counter()
        self.last_error: RemoteError | None = None
        """The latest protocol violation by a peer, including the state machine's recent events."""
        self._context = context
        self._realm = demand_id("lock realm", realm)
        self._clock = clock
        self._on_granted = on_granted
        self._on_lost = on_lost
        self._links: dict[int, zmq.Socket[bytes]] = {}
        self._dialers: dict[int, endpoints.Dialer] = {}
        self.socket = make_socket(context, zmq.PULL, frame_max_bytes=FRAME_MAX_BYTES, hwm=HWM)
        try:
            self.endpoint = endpoints.bind(self.socket, bind)
        except zmq.ZMQError:
            self.socket.close(0)
            raise

    def connect(self, peers: Mapping[int, str]) -> None:
        """Connect to peers, given as member id → endpoint. An existing connection to a member is replaced."""
        for member, endpoint in peers.items():
            if member in self._links:
                self._links.pop(member).close(0)
            link = make_socket(self._context, zmq.PUSH, frame_max_bytes=FRAME_MAX_BYTES, hwm=HWM)
            try:
                self._dialers[member] = endpoints.Dialer(link, endpoint)
            except zmq.ZMQError:
                link.close(0)
                raise
            self._links[member] = link

    def request(self) -> None:
        """Request the lock. Raise LocalError if a request is already active."""
        self._apply_effects(self._member().request(self._clock()))

    def release(self) -> None:
        """Release the lock or withdraw the request. Raise LocalError if no request is active."""
        self._apply_effects(self._member().release(self._clock()))

    def refused(self, highest: int) -> None:
        """Give up the lock because the shared resource has seen a newer fencing token, `highest`."""
        self._apply_effects(self._member().refused(highest, self._clock()))

    def drain(self, limit: int) -> int:
        """Handle up to `limit` queued messages and return how many were handled."""
        for handled in range(limit):
            try:
                frame = self.socket.recv(zmq.NOBLOCK)
            except zmq.Again:
                return handled
            if self.socket.getsockopt(zmq.RCVMORE):
                self._skip_rest()
                continue
            try:
                effects = self.machine.receive(parse(self._realm, frame), self._clock())
            except RemoteError as error:
                self.counters["refused messages"] += 1
                self.last_error = error
                continue
            self.counters["received"] += 1
            self._apply_effects(effects)
        return limit

    def tick(self, now: float) -> None:
        """Run the lock algorithm's timers if one is due, after handling the queued messages."""
        wake_at = self.machine.wake_at()
        if wake_at is not None and now >= wake_at:
            self.drain(_CATCH_UP_MAX)
            self._apply_effects(self.machine.poll(now))

    def wake_at(self) -> float | None:
        return self.machine.wake_at()

    def close(self) -> None:
        self.socket.close(0)
        self._dialers.clear()
        while self._links:
            self._links.popitem()[1].close(0)

    def _member(self) -> Mutex:
        if self._mutex is None:
            raise LocalError("the coordinator cannot request or release the lock; use a member node")
        return self._mutex

    def _apply_effects(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case Send(to, message):
                    self._send(to, pack(self._realm, message))
                case Granted(fence, until):
                    self._on_granted(fence, until)
                case Lost(fence, reason):
                    self._on_lost(fence, reason)

    def _send(self, to: int, frame: bytes) -> None:
        link = self._links.get(to)
        if link is None:
            self.counters["not sent: no endpoint"] += 1
            return
        self._dialers[to].follow()
        try:
            link.send(frame, zmq.NOBLOCK)
            self.counters["sent"] += 1
        except zmq.Again:
            self.counters["not sent: full"] += 1

    def _skip_rest(self) -> None:
        while self.socket.getsockopt(zmq.RCVMORE):
            self.socket.recv(copy=False)
        self.counters["too many frames"] += 1
