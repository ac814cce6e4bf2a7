"""The connections of a web server or app worker to its current balancers."""

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import zmq

from dws.auth.key_mismatch import KeyMismatchLog
from dws.auth.keys import ClientKey, RotatingKey
from dws.runtime.dns import Addresses
from dws.runtime.endpoints import BEATS_OFFSET, SERVERS_OFFSET, with_offset
from dws.sdk.transport.balancer_watch import POLL_EVERY_S, BalancerWatch
from dws.webserver.balancer_slots import BalancerSlots
from dws.webserver.events import BalancerEvent, BalancerUp
from patterns.zeromq.calls import Calls
from patterns.zeromq.curve import Secure
from patterns.zeromq.endpoints import Dialer
from patterns.zeromq.reactor import Reactor
from patterns.zeromq.rotation import RekeyingMonitor
from patterns.zeromq.sockets import is_readable

_log = logging.getLogger("dws.balancers")


class BalancerLinks:
    """A node's connections to all balancers. The state machine identifies each balancer by an index.

    Args:
        balancers: The items of the `balancer` setting.
        beats: The PUB socket that sends heartbeats to all balancers.
        key: Returns the key that this node connects with.
        on_event: Receives the events for the state machine. It is called from the reactor and `look_up`.
        data: The directory in which the node remembers the balancers that it has learned of.
    """

    def __init__(
        self,
        balancers: Sequence[str],
        calls: Calls[Any],
        beats: "zmq.Socket[bytes]",
        reactor: Reactor,
        key: Callable[[], ClientKey] | None,
        on_event: Callable[[BalancerEvent], None],
        data: Path | None = None,
    ) -> None:
        self._calls = calls
        self._secure = RotatingKey(key).secure if key is not None else None
        self._beats = _HeartbeatLinks(beats, reactor, self._secure)
        self._reactor = reactor
        self._key = key
        self._on_event = on_event
        self._watch = BalancerWatch(beats.context, Addresses(balancers), key, data)
        self.look_up_at = 0.0
        """The time at which `look_up` is next due."""
        # The state machine starts with one balancer. The first `look_up` reports the others.
        first = self._watch.endpoints[0]
        self._slots = BalancerSlots([first])
        self._links = {0: self._connect(0, first)}

    @property
    def numbers(self) -> list[int]:
        return list(self._links)

    def endpoint(self, number: int) -> str:
        """Return the endpoint at which balancer `number` accepts requests from web servers."""
        return self._links[number].endpoint

    def call(self, number: int, body: bytes, tag: object, deadline: float) -> None:
        """Send a request to balancer `number`. If that balancer has been removed, the request times out."""
        if number in self._links:
            self._calls.call(self.endpoint(number), body, tag, deadline)
        else:
            self._calls.requester.request(b"", tag, deadline)

    def silent(self, number: int) -> None:
        """Record that a request to balancer `number` timed out."""
        if number in self._links:
            self._links[number].silent()

    def look_up(self, now: float) -> None:
        """Connect to new balancers, and disconnect from those that have been dropped."""
        self.look_up_at = now + POLL_EVERY_S
        self._beats.dialer.follow()
        self._watch.poll(self._calls.requester.realm, now)
        for number, balancer, event in self._slots.assign(self._watch.endpoints):
            if (old := self._links.pop(number, None)) is not None:
                _log.info("no longer using the balancer at %s", old.balancer)
                old.disconnect()
            if balancer:
                _log.info("discovered a balancer at %s", balancer)
                self._links[number] = self._connect(number, balancer)
            if event is not None:
                self._on_event(event)

    def close(self) -> None:
        """Stop monitoring the connections to the balancers. Call this before their sockets are closed."""
        self._watch.close()
        for link in self._links.values():
            link.unwatch()
        self._beats.unwatch()

    def _connect(self, number: int, balancer: str) -> "_Link":
        return _Link(
            balancer, self._calls, self._beats, self._reactor, self._secure, KeyMismatchLog(self._key),
            lambda: self._on_event(BalancerUp(number)),
        )  # fmt: skip


class _HeartbeatLinks:
    """The connections of the PUB socket that sends heartbeats to all balancers."""

    def __init__(self, socket: "zmq.Socket[bytes]", reactor: Reactor, secure: Secure | None) -> None:
        self.dialer = Dialer(socket)
        self._reactor = reactor
        self._monitor = RekeyingMonitor(socket, secure)
        reactor.add(self._monitor.socket, self._drain, 1, is_told=True)

    def unwatch(self) -> None:
        self.dialer.close()
        self._reactor.remove(self._monitor.socket)
        self._monitor.close()

    def revive(self) -> None:
        """Reconnect if libzmq has given up a connection. Call this when a balancer has accepted this node."""
        self._drain(1)
        if self._monitor.has_given_up:
            self._monitor.has_given_up = False
            self.dialer.reconnect()

    def _drain(self, limit: int) -> None:
        self._monitor.drain()
        if self._monitor.rekey():
            # The monitor does not say which connection is down. The others lose one heartbeat at most.
            self.dialer.reconnect()


@dataclass(eq=False)
class _Link:
    """The connection to one balancer. `came_up` is called after each connect or reconnect."""

    balancer: str
    calls: Calls[Any]
    beats: _HeartbeatLinks
    reactor: Reactor
    secure: Secure | None
    refusals: KeyMismatchLog
    came_up: Callable[[], None]

    def __post_init__(self) -> None:
        self.endpoint = with_offset(self.balancer, SERVERS_OFFSET)
        self._beats_endpoint = with_offset(self.balancer, BEATS_OFFSET)
        self._is_up = self._is_lost = False
        self._connect()

    def _connect(self) -> None:
        self._socket = self.calls.link(self.endpoint, self._prepare)
        self.beats.dialer.add(self._beats_endpoint)

    def disconnect(self) -> None:
        self.unwatch()
        self.calls.drop(self.endpoint)
        self.beats.dialer.remove(self._beats_endpoint)

    def _prepare(self, socket: "zmq.Socket[bytes]") -> None:
        # Do not queue while disconnected, or a balancer that returns would get thousands of stale hellos.
        socket.setsockopt(zmq.IMMEDIATE, 1)
        self._monitor = RekeyingMonitor(socket, self.secure)
        self.reactor.add(self._monitor.socket, self._drain, 1, is_told=True)

    def unwatch(self) -> None:
        self.reactor.remove(self._monitor.socket)
        self._monitor.close()

    def silent(self) -> None:
        """After a request timeout, test whether the balancer rejects this node's encryption key, and
        reconnect if needed. Do nothing if the connection is up: the balancer is just on standby or hung."""
        if self._is_up:
            return
        self.refusals.silent(self.endpoint)
        if self._monitor.has_given_up:
            self.unwatch()
            self.calls.drop(self.endpoint)
            self._socket = self.calls.link(self.endpoint, self._prepare)

    def _drain(self, limit: int) -> None:
        for came_up in self._monitor.drain():
            self._is_up = came_up
            if came_up == self._is_lost:
                self._is_lost = not came_up
                if came_up:
                    _log.info("reconnected to the balancer at %s", self.endpoint)
                else:
                    _log.warning("disconnected from the balancer at %s; serving and retrying", self.endpoint)
            if came_up:
                # Polling makes libzmq notice the new connection, which a send could briefly miss.
                is_readable(self._socket)
                self.beats.revive()
                self.came_up()
        if self._monitor.rekey():
            self.disconnect()
            self._connect()
