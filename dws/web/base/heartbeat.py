"""The heartbeats by which a gateway or console tells all balancers its addresses, version and health."""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

import zmq

from dws.errors import ConfigError
from dws.protocol.limits import KIB, TEXT_MAX
from dws.protocol.messages import FRONT_END_TOPIC, FrontEndBeat, encode
from dws.runtime.endpoints import BEATS_OFFSET, with_offset
from dws.web.base.health import readiness_problem
from dws.web.base.link import ClusterLink
from patterns.zeromq.endpoints import Dialer
from patterns.zeromq.sockets import HANDSHAKE_MS, is_readable, make_socket

_log = logging.getLogger("dws.http.heartbeat")

_BEAT_INTERVAL_S: Final = 1.0
#: The first intervals double from this value, so that a process is listed soon after it has connected.
_FIRST_INTERVAL_S: Final = 0.02
_HEALTH_INTERVAL_S: Final = 5.0
#: A socket is replaced after this long without a connection, because libzmq may have stopped reconnecting.
_REPLACE_AFTER_S: Final = HANDSHAKE_MS / 1000
_GOODBYE_WITHIN_MS: Final = 200
_QUEUE_FRAMES: Final = 16


class _Publisher:
    """The connection to one balancer's heartbeat port.

    An XPUB socket shows the subscriptions of its peer. A balancer before level 6 subscribes to everything,
    but not to FRONT_END_TOPIC. It gets no heartbeats, because it would count them as malformed.
    """

    def __init__(self, link: ClusterLink, balancer: str) -> None:
        self._link = link
        self._key = link.key() if link.key else None
        self._replace_at = link.loop.time() + _REPLACE_AFTER_S
        self._topics: set[bytes] = set()
        secure = link.keyring.secure if link.keyring else None
        self._socket = make_socket(
            link.calls.context, zmq.XPUB, frame_max_bytes=KIB, hwm=_QUEUE_FRAMES, secure=secure
        )
        # Without this option, the subscriptions and the queue would outlast a lost connection.
        self._socket.setsockopt(zmq.IMMEDIATE, 1)
        self._dialer = Dialer(self._socket)
        try:
            self._dialer.add(with_offset(balancer, BEATS_OFFSET))
        except (ConfigError, zmq.ZMQError) as error:
            _log.warning("cannot send heartbeats to the balancer at %s: %s", balancer, error)

    def is_outdated(self) -> bool:
        """Return True if the connection has been down for long, or would be restored with a rotated key."""
        link = self._link
        return link.loop.time() >= self._replace_at or (link.key is not None and link.key() != self._key)

    def send(self, beat: FrontEndBeat) -> None:
        self._dialer.follow()
        self._read_subscriptions()
        if self._topics:
            self._replace_at = self._link.loop.time() + _REPLACE_AFTER_S
        if FRONT_END_TOPIC in self._topics:
            self._socket.send(FRONT_END_TOPIC + encode(beat), zmq.NOBLOCK)

    def close(self) -> None:
        self._socket.close(_GOODBYE_WITHIN_MS)

    def _read_subscriptions(self) -> None:
        for _ in range(_QUEUE_FRAMES):
            if not is_readable(self._socket):
                return
            frame = self._socket.recv()
            topic = frame[1:]
            if frame.startswith(b"\x01") and topic in (b"", FRONT_END_TOPIC):
                self._topics.add(topic)
            else:
                self._topics.discard(topic)


class Heartbeat:
    """Publishes `beat` from the event loop that serves requests, so a hung process falls silent.

    `updates` may change the heartbeat each time before it is sent.
    """

    def __init__(
        self, link: ClusterLink, beat: FrontEndBeat, *updates: Callable[[FrontEndBeat], None]
    ) -> None:
        self._updates = updates
        self._link = link
        self._beat = beat
        self._publishers: dict[str, _Publisher] = {}
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        self._tasks = [asyncio.create_task(self._run()), asyncio.create_task(self._check_health())]

    def stop(self) -> None:
        """Tell the balancers that the process is shutting down on request."""
        self._beat.is_stopping = True
        self._send()
        self.close()

    def close(self) -> None:
        """End the heartbeats. Unless `stop` was called, the balancers will report the process as dead."""
        for task in self._tasks:
            task.cancel()
        while self._publishers:
            self._publishers.popitem()[1].close()

    async def _run(self) -> None:
        interval_s = _FIRST_INTERVAL_S
        while True:
            self._send()
            self._update_publishers()
            await asyncio.sleep(interval_s)
            interval_s = min(2 * interval_s, _BEAT_INTERVAL_S)

    async def _check_health(self) -> None:
        while True:
            await asyncio.sleep(_BEAT_INTERVAL_S if self._beat.trouble else _HEALTH_INTERVAL_S)
            self._beat.trouble = (await readiness_problem(self._link))[:TEXT_MAX]

    def _send(self) -> None:
        for update in self._updates:
            update(self._beat)
        for publisher in self._publishers.values():
            publisher.send(self._beat)

    def _update_publishers(self) -> None:
        balancers = set(self._link.balancers.endpoints)
        for balancer, publisher in list(self._publishers.items()):
            if balancer not in balancers or publisher.is_outdated():
                self._publishers.pop(balancer).close()
        try:
            for balancer in balancers - self._publishers.keys():
                self._publishers[balancer] = _Publisher(self._link, balancer)
        except zmq.ZMQError as error:
            _log.warning("cannot open a socket for heartbeats: %s; retrying", error)
