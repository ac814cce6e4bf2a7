"""A simulated network in virtual time, with the failure modes of ZeroMQ over TCP.

It models hosts that run, pause and crash, their sockets and connections, and partitions. A connecting socket
has one `Outgoing`, which holds its queue and its current `Connection`. Each direction of a connection is a
`Way`: ordered, limited by the high-water marks of both ends, and stalled while that direction is partitioned.

The behaviour matches libzmq 4.3 (tests/patterns/sim compares the two):
  - Messages on one connection arrive in order or not at all, and never twice.
  - A connecting socket queues messages up to its high-water mark while it is not connected. Messages in
    flight are lost with their connection, and queued messages are lost on `close`.
  - At the high-water mark PUB drops silently. Other sockets fail like a non-blocking send: `send` is False.
  - PUB sends nothing to a subscriber until the subscription has arrived.
  - ROUTER gives each connection a new routing id. Sending to a stale id raises Unreachable
    (ROUTER_MANDATORY).
  - A paused host reads nothing, and incoming messages queue up to the high-water marks. A connection that is
    silent for the heartbeat timeout, due to a pause or a partition, is lost. Each end detects that
    separately.
  - Partitions are directional. Blocked messages wait, as with TCP retransmission, and arrive in order if the
    partition heals before the timeout.
  - Distance adds latency. On a slow link a large message takes longer and delays the messages behind it. A
    frame that takes as long as the heartbeat timeout never arrives, because the connection times out first.

Simplifications: a host's connections do not share its link bandwidth, and TCP's buffers count as part of the
receiver's high-water mark.
"""

from collections import deque
from collections.abc import Callable
from math import inf
from random import Random
from typing import Any, Final

from patterns.errors import LocalError
from patterns.sim.clock import Action, Clock

Frames = tuple[Any, ...]

DEALER, ROUTER, PUSH, PULL, PUB, SUB = "DEALER", "ROUTER", "PUSH", "PULL", "PUB", "SUB"
PARTNERS: Final = {DEALER: ROUTER, ROUTER: DEALER, PUSH: PULL, PULL: PUSH, PUB: SUB, SUB: PUB}

#: A connection that is silent for this long is closed, as by ZeroMQ's own heartbeat.
HEARTBEAT_TIMEOUT_S: Final = 6.0
#: A connection that delivers a message at least this often counts as healthy.
STEADY_S: Final = 0.5
RECONNECT_S: Final = 0.05
RECONNECT_MAX_S: Final = 0.5
DEFAULT_HWM: Final = 1000
#: Each delay is drawn between this fraction of the network's `delay_s` and its full value.
_DELAY_MIN_SHARE: Final = 0.2
#: The fraction of messages that get the additional `late_s` delay.
_LATE_SHARE: Final = 0.1


class Unreachable(Exception):
    """Raised when a ROUTER sends to a routing id that has no connection."""


class Network:
    """A simulated network of hosts, with random message delays and partitions.

    `delay_s` is the maximum normal delay of a message. One message in ten is delayed by up to `late_s` more.
    Both can be changed at any time.
    """

    def __init__(self, clock: Clock, rng: Random, delay_s: float = 0.002, late_s: float = 0.0) -> None:
        self.clock = clock
        self.rng = rng
        self.delay_s = delay_s
        self.late_s = late_s
        self.hosts: dict[str, Host] = {}
        self.bound: dict[str, Socket] = {}
        self.loses: Callable[[Host, Host, Frames], bool] | None = None
        """A test hook that is called with (source, target, frames) and returns True to drop that message."""
        self.watch: Callable[[Way, Frames], None] | None = None
        """A test hook that sees every simulated message just before it is delivered."""
        self._cut: dict[tuple[str, str], int] = {}
        """Maps each blocked (source host, target host) pair to the serial number of its partition."""
        self._cuts = 0
        self._connections: dict[Connection, None] = {}
        self._ended: dict[Connection, None] = {}
        """Connections closed during a network partition. The sockets notice by timeout or when it heals."""

    def host(self, name: str) -> "Host":
        """Add a host to the network and return it. The host is down until it is started."""
        if name in self.hosts:
            raise LocalError(f"host {name!r} already exists")
        self.hosts[name] = Host(self, name)
        return self.hosts[name]

    def draw_delay_s(self) -> float:
        random = self.rng.random
        delay_s = (_DELAY_MIN_SHARE + (1 - _DELAY_MIN_SHARE) * random()) * self.delay_s
        if self.late_s and random() < _LATE_SHARE:
            delay_s += random() * self.late_s
        return delay_s

    def is_cut(self, source: "Host", target: "Host") -> bool:
        return bool(self._cut) and (source.name, target.name) in self._cut

    def cut(self, source: str, target: str) -> None:
        """Block all traffic from host `source` to host `target`. The opposite direction is not affected."""
        if (source, target) in self._cut:
            return
        self._cuts += 1
        self._cut[source, target] = self._cuts
        self.clock.after(HEARTBEAT_TIMEOUT_S, self._silent, source, target, self._cuts)

    def heal(self, source: str, target: str) -> None:
        if self._cut.pop((source, target), None) is None:
            return
        for connection in list(self._connections):
            for way in connection.ways:
                if (way.source.host.name, way.target.host.name) == (source, target):
                    way.go_on()
        for connection in list(self._ended):
            connection.tell_ends()

    def heal_all(self) -> None:
        for source, target in list(self._cut):
            self.heal(source, target)

    def _silent(self, source: str, target: str, number: int) -> None:
        """Simulate a heartbeat timeout: if this partition still exists, break all partitioned connections."""
        if self._cut.get((source, target)) != number:
            return
        for connection in list(self._connections):
            if any(self.is_cut(way.source.host, way.target.host) for way in connection.ways):
                connection.lose()

    def opened(self, connection: "Connection") -> None:
        self._connections[connection] = None

    def ended(self, connection: "Connection") -> None:
        self._connections.pop(connection, None)
        if self._cut:
            self._ended[connection] = None
            # By then both ends have detected the loss.
            self.clock.after(2 * HEARTBEAT_TIMEOUT_S, self._ended.pop, connection, None)

    def connections(self) -> "list[Connection]":
        """Return all established connections, for example so that a scenario can break one."""
        return list(self._connections)


class Host:
    """A simulated host that runs one process. Timers set before a crash never fire after a restart.

    Attributes:
        away_s: One-way latency added to each of its messages. Set it before starting the host.
        bytes_s: Bandwidth of each connection in bytes per second, or inf. Set it before starting the host.
        uplink_bytes_s: Bandwidth shared by all outgoing messages, in FIFO order.
    """

    def __init__(self, network: Network, name: str) -> None:
        self.network = network
        self.name = name
        self.away_s = 0.0
        self.bytes_s = inf
        self.uplink_bytes_s = inf
        self.clock = network.clock
        self.up = False
        self.paused = False
        self.life = 0
        self.sockets: dict[Socket, None] = {}
        self._backlog: deque[tuple[Way, Frames]] = deque()
        self._timers: list[tuple[int, Action, tuple[Any, ...]]] = []
        self._pauses = 0
        self._uplink_free_at = 0.0

    def pass_uplink(self, frames: Frames) -> float:
        """Queue a message on the simulated host's outgoing link, and return when it will be fully sent."""
        if self.uplink_bytes_s == inf:
            return self.clock.now
        begins_at = max(self.clock.now, self._uplink_free_at)
        self._uplink_free_at = begins_at + sum(map(len, frames)) / self.uplink_bytes_s
        return self._uplink_free_at

    @property
    def unread(self) -> int:
        """The number of messages that reached this host while it was paused and are still unread."""
        # This includes messages from connections that have closed since.
        return len(self._backlog)

    def start(self) -> None:
        if self.up:
            raise LocalError(f"host {self.name} is already running")
        self.up = True
        self.life += 1

    def crash(self) -> None:
        """Kill the host's process, discarding its sockets, queues and timers."""
        self.up = self.paused = False
        self.life += 1
        self._timers.clear()
        self._backlog.clear()
        for socket in list(self.sockets):
            socket.close()

    def pause(self) -> None:
        """Suspend the host's process, like SIGSTOP, until `resume` is called."""
        if self.up and not self.paused:
            self.paused = True
            self._pauses += 1
            self.clock.after(HEARTBEAT_TIMEOUT_S, self._silent, self.life, self._pauses)

    def resume(self) -> None:
        """Resume a paused host. It handles the queued messages first, and then its overdue timers."""
        if not self.paused:
            return
        self.paused = False
        if self._backlog:
            self.clock.after(0.0, self._drain, self.life)
        else:
            self._fire_timers()

    def after(self, delay_s: float, action: Action, *args: Any) -> None:
        """Schedule an action on this host. A pause postpones the action, and a crash cancels it."""
        self.at(self.clock.now + delay_s, action, *args)

    def at(self, when: float, action: Action, *args: Any) -> None:
        if self.up:
            self.clock.at(when, self._fire, self.life, action, args)

    def take(self, way: "Way", frames: Frames) -> None:
        """Deliver an arriving message now, or queue it if the host is paused or has a backlog."""
        if self.paused or self._backlog:
            self._backlog.append((way, frames))
        else:
            way.deliver(frames)

    def _drain(self, life: int) -> None:
        # Deliver one message at a time, so that each is a separate event.
        if life != self.life or self.paused or not self._backlog:
            return
        way, frames = self._backlog.popleft()
        way.deliver(frames)
        if self._backlog:
            self.clock.after(0.0, self._drain, life)
        else:
            self._fire_timers()

    def _fire(self, life: int, action: Action, args: tuple[Any, ...]) -> None:
        if life != self.life:
            return
        if self.paused or self._backlog:
            self._timers.append((life, action, args))
        else:
            action(*args)

    def _fire_timers(self) -> None:
        timers, self._timers = self._timers, []
        for life, action, args in timers:
            self.clock.after(0.0, self._fire, life, action, args)

    def _silent(self, life: int, pause: int) -> None:
        if life == self.life and self.paused and pause == self._pauses:
            for socket in list(self.sockets):
                for connection in list(socket.connections):
                    connection.lose()


class Socket:
    """A simulated ZeroMQ socket. Set its callbacks before calling `bind` or `connect`.

    `on_message(peer, frames)` receives each message with its routing id, which only a ROUTER needs.
    `on_link(came_up)` reports the connects and disconnects of a connecting socket, like a socket monitor.
    """

    def __init__(self, host: Host, kind: str, hwm: int = DEFAULT_HWM) -> None:
        if not host.up:
            raise LocalError(f"cannot create a socket: host {host.name} is not up")
        if kind not in PARTNERS or hwm < 1:
            raise LocalError(f"invalid socket type {kind!r} or high-water mark {hwm}")
        self.host = host
        self.kind = kind
        self.hwm = hwm
        self.closed = False
        self.endpoint = ""
        self.on_message: Callable[[int, Frames], None] = lambda peer, frames: None
        self.on_link: Callable[[bool], None] | None = None
        self.connections: dict[Connection, None] = {}
        self._peers: dict[int, Connection] = {}
        self._next_peer = 0
        self._outgoing: Outgoing | None = None
        host.sockets[self] = None

    def bind(self, endpoint: str) -> None:
        """Bind the socket to an endpoint. Raise LocalError if the endpoint is in use."""
        bound = self.host.network.bound
        if endpoint in bound:
            raise LocalError(f"endpoint {endpoint} is in use by simulated host {bound[endpoint].host.name}")
        bound[endpoint] = self
        self.endpoint = endpoint

    def connect(self, endpoint: str) -> None:
        """Connect to one endpoint, which need not be bound yet. The socket retries until it is closed."""
        if self._outgoing is not None:
            raise LocalError("socket is already connected; a simulated socket connects to only one endpoint")
        self.endpoint = endpoint
        self._outgoing = Outgoing(self, endpoint)

    def send(self, frames: Frames, peer: int = 0) -> bool:
        """Send a message, or return False at the high-water mark.

        A ROUTER sends to the routing id `peer`, and raises Unreachable if that peer has disconnected.
        """
        if self.closed:
            raise LocalError("the socket is closed")
        if self.kind == ROUTER:
            connection = self._peers.get(peer)
            if connection is None:
                raise Unreachable(f"no connection with routing id {peer}")
            return connection.back.send(frames)
        if self.kind == PUB and self._outgoing is None:
            for connection in list(self._peers.values()):
                if connection.subscribed:
                    connection.back.send(frames)
            return True
        if self._outgoing is None:
            raise LocalError(f"a simulated {self.kind} socket must connect before it can send")
        return self._outgoing.send(frames) or self.kind == PUB

    def way_to(self, peer: int) -> "Way | None":
        """Return the outgoing half of this ROUTER's connection to a peer, or None if it has disconnected."""
        connection = self._peers.get(peer)
        return None if connection is None else connection.back

    @property
    def unread(self) -> int:
        """The number of messages sent by this connecting socket that are still queued or in flight."""
        return 0 if self._outgoing is None else self._outgoing.unread

    def close(self) -> None:
        """Close the socket and discard its queued messages, as with LINGER 0."""
        if self.closed:
            return
        self.closed = True
        self.host.sockets.pop(self, None)
        if self.host.network.bound.get(self.endpoint) is self:
            del self.host.network.bound[self.endpoint]
        if self._outgoing is not None:
            self._outgoing.close()
        for connection in list(self.connections):
            connection.lose(by=self)

    def joined(self, connection: "Connection") -> int:
        """Register a new connection on this bound socket and return its routing id."""
        self.connections[connection] = None
        self._next_peer += 1
        self._peers[self._next_peer] = connection
        return self._next_peer

    def left(self, connection: "Connection") -> None:
        self.connections.pop(connection, None)
        self._peers.pop(connection.peer, None)


class Outgoing:
    """The state of a simulated client socket: its send queue and its connection, which it reopens if lost."""

    def __init__(self, socket: Socket, endpoint: str) -> None:
        self.socket = socket
        self.endpoint = endpoint
        self.connection: Connection | None = None
        self.up = False
        """True once the simulated socket's handshake has completed. Until then, its messages are queued."""
        self.subscribed = socket.kind != PUB
        self._network = socket.host.network
        self._queue: deque[Frames] = deque()
        self._pause_s = RECONNECT_S
        self._network.clock.after(self._network.draw_delay_s(), self._try)

    def send(self, frames: Frames) -> bool:
        if not self.subscribed:
            return False
        if self.connection is not None and self.up:
            return self.connection.there.send(frames)
        if len(self._queue) >= self.socket.hwm:
            return False
        self._queue.append(frames)
        return True

    @property
    def unread(self) -> int:
        """The number of messages in this simulated client socket's send queue or in flight to its peer."""
        connection = self.connection
        on_the_way = 0 if connection is None or connection.lost else connection.there.unread
        return len(self._queue) + on_the_way

    def close(self) -> None:
        self._queue.clear()

    def _try(self) -> None:
        socket, network = self.socket, self._network
        if socket.closed or self.connection is not None:
            return
        bound = network.bound.get(self.endpoint)
        host = socket.host
        if (
            bound is None
            or host.paused
            or bound.host.paused
            or network.is_cut(host, bound.host)
            or network.is_cut(bound.host, host)
        ):
            network.clock.after(self._pause_s * (0.5 + network.rng.random()), self._try)
            self._pause_s = min(2 * self._pause_s, RECONNECT_MAX_S)
            return
        if bound.kind != PARTNERS[socket.kind]:
            raise LocalError(f"{socket.kind} cannot connect to the {bound.kind} socket at {self.endpoint}")
        self._pause_s = RECONNECT_S
        self.connection = Connection(self, bound)
        network.clock.after(network.draw_delay_s(), self._up, self.connection)

    def _up(self, connection: "Connection") -> None:
        """Complete the handshake on the connecting side and send the queued messages."""
        if self.connection is not connection or connection.lost:
            return
        self.up = True
        if self.socket.on_link is not None:
            self.socket.host.after(0.0, self._notify_link, True)
        queue, self._queue = self._queue, deque()
        for frames in queue:
            connection.there.send(frames)

    def _notify_link(self, came_up: bool) -> None:
        if not self.socket.closed and self.socket.on_link is not None:
            self.socket.on_link(came_up)

    def lost(self, connection: "Connection") -> None:
        """Handle the loss of this client socket's connection, and schedule a reconnect."""
        if self.connection is not connection or self.socket.closed:
            return
        self.connection = None
        was_up, self.up = self.up, False
        self.socket.connections.pop(connection, None)
        if was_up and self.socket.on_link is not None:
            self.socket.host.after(0.0, self._notify_link, False)
        self._network.clock.after(self._pause_s * (0.5 + self._network.rng.random()), self._try)


class Connection:
    """One simulated TCP connection between a connecting socket and a bound socket."""

    def __init__(self, outgoing: Outgoing, bound: Socket) -> None:
        network = bound.host.network
        self.outgoing = outgoing
        self.bound = bound
        self.lost = False
        self.there = Way(self, outgoing.socket, bound)
        self.back = Way(self, bound, outgoing.socket)
        self.ways = (self.there, self.back)
        self.subscribed = bound.kind != PUB
        outgoing.socket.connections[self] = None
        self.peer = bound.joined(self)
        network.opened(self)
        if SUB in (bound.kind, outgoing.socket.kind):
            network.clock.after(2 * network.draw_delay_s(), self._subscribe)

    def _subscribe(self) -> None:
        """Deliver a SUB socket's subscription to the PUB socket, which then starts sending to it."""
        subscriber = self.bound if self.bound.kind == SUB else self.outgoing.socket
        if self.lost:
            return
        if subscriber.host.paused:
            subscriber.host.after(self.bound.host.network.draw_delay_s(), self._subscribe)
            return
        self.subscribed = self.outgoing.subscribed = True

    def lose(self, by: Socket | None = None) -> None:
        """Break the connection and drop all messages in flight. Each socket detects the loss after a delay.

        If the loss is due to closing a socket, pass that socket as `by`; it then knows immediately.
        """
        if self.lost:
            return
        self.lost = True
        network = self.bound.host.network
        network.ended(self)
        for way in self.ways:
            way.stalled.clear()
        if by is self.outgoing.socket:
            by.connections.pop(self, None)
        if by is self.bound:
            by.left(self)
        self.tell_ends()

    def tell_ends(self) -> None:
        """Schedule the moments at which the two sockets notice that their connection is lost.

        This is called again when a partition heals, because TCP then answers any packet with a reset.
        """
        near, far = self.outgoing.socket, self.bound
        clock = self.bound.host.network.clock
        clock.after(self._detection_delay_s(far, near), self.outgoing.lost, self)
        clock.after(self._detection_delay_s(near, far), far.left, self)

    def _detection_delay_s(self, other: Socket, finder: Socket) -> float:
        network = self.bound.host.network
        delay_s = network.draw_delay_s()
        # A partition blocks FIN and RST, so only the heartbeat timeout reveals the loss.
        return delay_s + HEARTBEAT_TIMEOUT_S if network.is_cut(other.host, finder.host) else delay_s


class Way:
    """One direction of a simulated TCP connection, which delivers messages in order after a delay."""

    def __init__(self, connection: Connection, source: Socket, target: Socket) -> None:
        self.connection = connection
        self.source = source
        self.target = target
        self.stalled: deque[Frames] = deque()
        self._network = source.host.network
        self._away_s = source.host.away_s + target.host.away_s
        self._bytes_s = min(source.host.bytes_s, target.host.bytes_s)
        self.unread = 0
        """The number of messages sent but not yet delivered."""
        self.delivered = 0
        self.steady_since = self._delivered_at = -inf
        """The start of the current period in which messages have been delivered without a long gap."""
        self._free_at = self._last_at = 0.0

    def send(self, frames: Frames) -> bool:
        network = self._network
        if self.is_full:
            return False
        if self.connection.lost:
            # The sender has not detected the loss yet, so the message is dropped silently.
            return True
        if network.loses is not None and network.loses(self.source.host, self.target.host, frames):
            return True
        self.unread += 1
        sent_at = self.source.host.pass_uplink(frames)
        if self._bytes_s < inf:
            begins_at = max(sent_at, self._free_at)
            sent_at = self._free_at = begins_at + sum(map(len, frames)) / self._bytes_s
            if max(map(len, frames)) / self._bytes_s >= HEARTBEAT_TIMEOUT_S:
                network.clock.at(begins_at + HEARTBEAT_TIMEOUT_S, self.connection.lose)
        self._last_at = max(sent_at + network.draw_delay_s() + self._away_s, self._last_at)
        network.clock.at(self._last_at, self._arrive, frames)
        return True

    def _arrive(self, frames: Frames) -> None:
        if self.connection.lost:
            return
        if self.stalled or self._network.is_cut(self.source.host, self.target.host):
            self.stalled.append(frames)
        else:
            self.target.host.take(self, frames)

    @property
    def is_full(self) -> bool:
        """True if this simulated connection holds as many undelivered messages as its sockets allow."""
        return self.unread >= self.source.hwm + self.target.hwm

    def is_steady(self, since: float) -> bool:
        """Return True if this connection is working and has delivered messages from time `since` until now,
        with no gap longer than STEADY_S."""
        steady = self.steady_since <= since and self._delivered_at + STEADY_S >= self._network.clock.now
        return steady and not (self.connection.lost or self.stalled)

    def go_on(self) -> None:
        """Schedule delivery of the stalled messages after a partition heals, like TCP retransmission."""
        if self.stalled:
            self._network.clock.after(self._network.draw_delay_s(), self._release)

    def _release(self) -> None:
        if self.connection.lost or self._network.is_cut(self.source.host, self.target.host):
            return
        stalled, self.stalled = self.stalled, deque()
        for frames in stalled:
            self.target.host.take(self, frames)

    def deliver(self, frames: Frames) -> None:
        """Pass a message to the target socket. One that waited at a paused host is delivered even if its
        connection has been lost in the meantime."""
        self.unread -= 1
        self.delivered += 1
        now = self._network.clock.now
        if now > self._delivered_at + STEADY_S:
            self.steady_since = now
        self._delivered_at = now
        target = self.target
        if target.closed:
            return
        network = self._network
        trace = network.clock.trace
        if trace is not None:
            trace.message(frames)
        if network.watch is not None:
            network.watch(self, frames)
        target.on_message(self.connection.peer, frames)
