"""The I/O layer of `KnownBalancers`, for web servers, gateways and app workers.

It has its own sockets, so a reply from an address that now belongs to another cluster never reaches the
node's other requests. It reads them when it is polled, so it works with any event loop.
"""

import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import zmq

from dws.auth.keys import ClientKey
from dws.client.balancers import SURVEY
from dws.client.known_balancers import SURVEY_TIMEOUT_S, KnownBalancers, Learned
from dws.protocol import messages
from dws.protocol.limits import FRAME_MAX_BYTES
from dws.runtime.dns import Addresses
from dws.sdk.transport.balancer_memory import BalancerMemory
from patterns.request_reply import Requester
from patterns.zeromq.calls import Calls
from patterns.zeromq.sockets import is_readable

#: The interval at which a node should call `poll`.
POLL_EVERY_S: Final = 0.25
_DNS_INTERVAL_S: Final = 10.0


class BalancerWatch:
    """A node's current balancers, starting from the configured `addresses`.

    `key` returns the key to connect with, and `data` is the node's data directory, if it has one.
    """

    def __init__(
        self, context: "zmq.Context[zmq.Socket[bytes]]", addresses: Addresses,
        key: Callable[[], ClientKey] | None, data: Path | None,
    ) -> None:  # fmt: skip
        self._addresses = addresses
        self._memory = BalancerMemory(data, addresses.setting) if data is not None else None
        learned = self._memory.saved if self._memory is not None else Learned()
        self._known = KnownBalancers(addresses.endpoints, learned, time.monotonic())
        self.endpoints = self._known.endpoints
        """The client endpoints of the balancers to register with and to send heartbeats to."""
        self._calls: Calls[str] = Calls(
            context, Requester(random.getrandbits(63)), lambda socket, added: None,
            frame_max_bytes=FRAME_MAX_BYTES, secure=(lambda socket: key().secure(socket)) if key else None,
        )  # fmt: skip
        self._sockets: dict[str, zmq.Socket[bytes]] = {}

    @property
    def has_learned(self) -> bool:
        """True if the node knows of balancers besides the configured ones, even if none has replied yet."""
        return bool(self._known.learned.endpoints)

    def poll(self, cluster: bytes, now: float) -> None:
        """Update `endpoints` without blocking. `cluster` is the node's cluster id, or NO_REALM."""
        self._known.configure(self._addresses.look_up(now, _DNS_INTERVAL_S))
        for endpoint, socket in list(self._sockets.items()):
            if endpoint not in self._known:
                self._disconnect(endpoint)
            elif is_readable(socket) and (received := self._calls.receive(socket)):
                self._answered(endpoint, _decoded(received[1]), now)
        for _, endpoint in self._calls.requester.expire(now):
            self._answered(endpoint, None, now)
        for endpoint, realm in self._known.poll(cluster, now):
            self._ask(endpoint, realm, now)
        self.endpoints = self._known.endpoints
        if self._memory is not None:
            self._memory.save(self._known.learned, now)

    def close(self) -> None:
        self._calls.close()
        if self._memory is not None:
            self._memory.close()

    def _ask(self, endpoint: str, realm: bytes, now: float) -> None:
        self._calls.requester.realm = realm
        try:
            self._sockets[endpoint] = self._calls.link(endpoint)
        except zmq.ZMQError:
            # libzmq rejects the host name, or there are too many sockets. Let the survey time out.
            self._calls.requester.request(b"", endpoint, now + SURVEY_TIMEOUT_S)
        else:
            self._calls.call(endpoint, messages.encode(SURVEY), endpoint, now + SURVEY_TIMEOUT_S)

    def _answered(self, endpoint: str, answer: object, now: float) -> None:
        if not self._known.answered(endpoint, answer, now):
            # The next survey opens a socket with the current key and an empty queue.
            self._disconnect(endpoint)

    def _disconnect(self, endpoint: str) -> None:
        self._sockets.pop(endpoint, None)
        self._calls.drop(endpoint)


def _decoded(body: memoryview) -> object:
    try:
        return messages.decode_reply(body)
    except messages.MalformedMessage as error:
        return error
