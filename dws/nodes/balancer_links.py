"""A web server's connections to its balancers, including DNS refresh and reconnection."""

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import zmq

from dws.auth.key_mismatch import KeyMismatchLog
from dws.auth.keys import ClientKey, RotatingKey
from dws.runtime.dns import Addresses
from dws.runtime.endpoints import BEATS_OFFSET, SERVERS_OFFSET, with_offset
from dws.webserver.events import BalancerAdded, BalancerUp
from patterns.zeromq.calls import Calls
from patterns.zeromq.curve import Secure
from patterns.zeromq.endpoints import connect
from patterns.zeromq.reactor import Reactor
from patterns.zeromq.rotation import RekeyingMonitor
from patterns.zeromq.sockets import is_readable

_log = logging.getLogger("dws.balancers")

_DNS_INTERVAL_S: Final = 10.0


class BalancerLinks:
    """A node's connections to all balancers. The state machine identifies each balancer by an index.

    When a host name resolves to different addresses, a new address reuses the index of a removed address.

    Args:
        balancers: The balancers' client endpoints.
        beats: The PUB socket that sends heartbeats to all balancers.
        key: Returns the key that this node connects with.
        on_event: Receives the events for the state machine. It is called from the reactor and `look_up`.
    """

    def __init__(
        self,
        balancers: Sequence[str],
        calls: Calls[Any],
        beats: "zmq.Socket[bytes]",
        reactor: Reactor,
        key: Callable[[], ClientKey] | None,
        on_event: Callable[[BalancerAdded | BalancerUp], None],
    ) -> None:
        self._calls = calls
        self._secure = RotatingKey(key).secure if key is not None else None
        self._beats = _HeartbeatLinks(beats, reactor, self._secure)
        self._reactor = reactor
        self._key = key
        self._on_event = on_event
        self._addresses = Addresses(balancers, _DNS_INTERVAL_S)
        balancers = self._addresses.endpoints
        self._links = [self._connect(number, balancer) for number, balancer in enumerate(balancers)]

    def endpoint(self, number: int) -> str:
        """Return the endpoint at which balancer `number` accepts requests from web servers."""
        return self._links[number].endpoint

    def silent(self, number: int) -> None:
        """Record that a request to balancer `number` timed out."""
        self._links[number].silent()

    def look_up(self, now: float) -> None:
        """Refresh the DNS results and connect to new balancer addresses. Call this a few times a second."""
        balancers = self._addresses.look_up(now)
        known = [link.balancer for link in self._links]
        gone = [number for number, balancer in enumerate(known) if balancer not in balancers]
        for balancer in balancers:
            if balancer in known:
                continue
            _log.info("discovered a balancer at %s", balancer)
            if gone:
                number = gone.pop(0)
                self._links[number].disconnect()
                self._links[number] = self._connect(number, balancer)
            else:
                self._links.append(self._connect(len(self._links), balancer))
                self._on_event(BalancerAdded())

    def close(self) -> None:
        """Stop monitoring the connections to the balancers. Call this before their sockets are closed."""
        for link in self._links:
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
        self._socket = socket
        self._reactor = reactor
        self._endpoints: set[str] = set()
        self._monitor = RekeyingMonitor(socket, secure)
        reactor.add(self._monitor.socket, self._drain, 1, is_told=True)

    def connect(self, endpoint: str) -> None:
        connect(self._socket, endpoint)
        self._endpoints.add(endpoint)

    def disconnect(self, endpoint: str) -> None:
        self._endpoints.discard(endpoint)
        with suppress(zmq.ZMQError):
            # The connection no longer exists if libzmq has stopped reconnecting.
            self._socket.disconnect(endpoint)

    def unwatch(self) -> None:
        self._reactor.remove(self._monitor.socket)
        self._monitor.close()

    def _drain(self, limit: int) -> None:
        self._monitor.drain()
        if self._monitor.rekey():
            # The monitor does not say which connection is down. The others lose one heartbeat at most.
            for endpoint in list(self._endpoints):
                self.disconnect(endpoint)
                self.connect(endpoint)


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
        self.beats.connect(self._beats_endpoint)

    def disconnect(self) -> None:
        self.unwatch()
        self.calls.drop(self.endpoint)
        self.beats.disconnect(self._beats_endpoint)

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
        if self.refusals.given_up():
            self.disconnect()
            self._connect()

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
                self.came_up()
        if self._monitor.rekey():
            self.disconnect()
            self._connect()
