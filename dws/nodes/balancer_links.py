"""A web server's connections to its balancers.

What lives here: the sockets by which balancers are asked, which addresses their names
have, what the log tells of a connection, and that one is made anew where libzmq has
given up. What must not: what is said, and which balancer is followed.
"""

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import zmq

from dws.nodes.endpoints import BEATS_OFFSET, SERVERS_OFFSET, with_offset
from dws.nodes.host_names import Addresses
from dws.nodes.key_mismatch import RefusalLog
from dws.nodes.keys import ClientKey, RotatingKey
from dws.webserver.events import BalancerAdded, BalancerUp
from patterns.zeromq.calls import Calls
from patterns.zeromq.curve import Secure
from patterns.zeromq.reactor import Reactor
from patterns.zeromq.rotation import RekeyingMonitor
from patterns.zeromq.sockets import is_readable

_log = logging.getLogger("dws.balancers")

#: How often names are looked up, and what a look-up found is asked for.
_NAMES_EVERY_S: Final = 10.0
_FOUND_EVERY_S: Final = 0.1


class BalancerLinks:
    """Each balancer has a number, by which the machine knows it. Where a name has other addresses than
    before, a new one takes over the number of one that is gone.

    balancers: their endpoints for clients. beats: the PUB that all of them hear. key: by which this node
    connects. happened: called with events for the machine, from the reactor and from `look_up`.
    """

    def __init__(
        self,
        balancers: Sequence[str],
        calls: Calls[Any],
        beats: "zmq.Socket[bytes]",
        reactor: Reactor,
        key: Callable[[], ClientKey] | None,
        happened: Callable[[BalancerAdded | BalancerUp], None],
    ) -> None:
        self._calls = calls
        self._secure = RotatingKey(key).secure if key is not None else None
        self._beats = _Beats(beats, reactor, self._secure)
        self._reactor = reactor
        self._key = key
        self._happened = happened
        self._addresses = Addresses(balancers)
        self._look_up_at = 0.0
        self._links = [self._connect(number, balancer) for number, balancer in enumerate(balancers)]

    def endpoint(self, number: int) -> str:
        """Where this balancer takes requests of web servers."""
        return self._links[number].endpoint

    def silent(self, number: int) -> None:
        """What this balancer was asked has not been answered."""
        self._links[number].silent()

    def look_up(self, now: float) -> None:
        """To be called a few times a second: connects to balancers that a name has come to stand for."""
        if not self._addresses.named or now < self._look_up_at:
            return
        balancers = self._addresses.look_up(now)
        self._look_up_at = now + (_FOUND_EVERY_S if self._addresses.are_coming else _NAMES_EVERY_S)
        known = [link.balancer for link in self._links]
        gone = [number for number, balancer in enumerate(known) if balancer not in balancers]
        for balancer in balancers:
            if balancer in known:
                continue
            _log.info("a balancer is at %s", balancer)
            if gone:
                number = gone.pop(0)
                self._links[number].disconnect()
                self._links[number] = self._connect(number, balancer)
            else:
                self._links.append(self._connect(len(self._links), balancer))
                self._happened(BalancerAdded())

    def close(self) -> None:
        """Before the calls are closed."""
        for link in self._links:
            link.unwatch()
        self._beats.unwatch()

    def _connect(self, number: int, balancer: str) -> "_Link":
        return _Link(
            balancer, self._calls, self._beats, self._reactor, self._secure, RefusalLog(self._key),
            lambda: self._happened(BalancerUp(number)),
        )  # fmt: skip


class _Beats:
    """The connections of the PUB socket that sends heartbeats to all balancers."""

    def __init__(self, socket: "zmq.Socket[bytes]", reactor: Reactor, secure: Secure | None) -> None:
        self._socket = socket
        self._reactor = reactor
        self._endpoints: set[str] = set()
        self._monitor = RekeyingMonitor(socket, secure)
        reactor.add(self._monitor.socket, self._drain, 1, is_told=True)

    def connect(self, endpoint: str) -> None:
        self._socket.connect(endpoint)
        self._endpoints.add(endpoint)

    def disconnect(self, endpoint: str) -> None:
        self._endpoints.discard(endpoint)
        with suppress(zmq.ZMQError):
            # Where libzmq has given up there is no such connection.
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


class _Link:
    """came_up: called whenever the connection was (re)made."""

    def __init__(
        self,
        balancer: str,
        calls: Calls[Any],
        beats: _Beats,
        reactor: Reactor,
        secure: Secure | None,
        refusals: RefusalLog,
        came_up: Callable[[], None],
    ) -> None:
        self.balancer = balancer
        self.endpoint = with_offset(balancer, SERVERS_OFFSET)
        self._beats_endpoint = with_offset(balancer, BEATS_OFFSET)
        self._calls = calls
        self._beats = beats
        self._reactor = reactor
        self._secure = secure
        self._refusals = refusals
        self._came_up = came_up
        self._is_up = self._is_lost = False
        self._connect()

    def _connect(self) -> None:
        self._socket = self._calls.link(self.endpoint, self._prepare)
        self._beats.connect(self._beats_endpoint)

    def disconnect(self) -> None:
        self.unwatch()
        self._calls.drop(self.endpoint)
        self._beats.disconnect(self._beats_endpoint)

    def _prepare(self, socket: "zmq.Socket[bytes]") -> None:
        # Or one that comes back after an hour would find a thousand hellos of each server.
        socket.setsockopt(zmq.IMMEDIATE, 1)
        self._monitor = RekeyingMonitor(socket, self._secure)
        self._reactor.add(self._monitor.socket, self._drain, 1, is_told=True)

    def unwatch(self) -> None:
        self._reactor.remove(self._monitor.socket)
        self._monitor.close()

    def silent(self) -> None:
        """It may have other keys than we, or one of us none. If it is connected it stands by, or hangs."""
        if self._is_up:
            return
        self._refusals.silent(self.endpoint)
        if self._refusals.given_up():
            self.disconnect()
            self._connect()

    def _drain(self, limit: int) -> None:
        for came_up in self._monitor.drain():
            self._is_up = came_up
            if came_up == self._is_lost:
                self._is_lost = not came_up
                if came_up:
                    _log.info("connected to the balancer at %s again", self.endpoint)
                else:
                    _log.warning("lost the balancer at %s: serving on, and trying again", self.endpoint)
            if came_up:
                # A send may overlook for a moment that there is a connection now; this does not.
                is_readable(self._socket)
                self._came_up()
        if self._monitor.rekey():
            self.disconnect()
            self._connect()
