"""A simulated web server's connections to the balancers that the production state machine selects."""

from collections.abc import Callable
from functools import partial
from math import inf
from typing import Final

from dws.client.balancers import SURVEY, SURVEY_TIMEOUT_S, KnownBalancers, Learned
from dws.protocol.messages import decode_reply, encode
from dws.sim.processes.nodes import BEATS_PORT, CLIENTS_PORT, SERVERS_PORT, Calls, Node, NodeEnvironment
from dws.webserver.balancer_slots import BalancerSlots
from dws.webserver.events import BalancerEvent, BalancerUp
from patterns.address import Address
from patterns.sim.network import PUB, Socket

_BEATS_HWM: Final = 16


def configured_balancers(world: NodeEnvironment, number: int) -> list[str]:
    """Return the `balancer` setting of node `number`. In every fourth run, it names only one balancer."""
    endpoints = [Address(each.name, CLIENTS_PORT).endpoint for each in world.balancers]
    return [endpoints[number % len(endpoints)]] if world.seed % 4 == 3 else endpoints


class SimBalancerLinks:
    """The connections of one process. Surveys are simulated only if there are balancers to discover."""

    def __init__(
        self, node: Node, calls: Calls, configured: list[str], learned: Learned,
        on_event: Callable[[BalancerEvent], None],
    ) -> None:  # fmt: skip
        self.known = KnownBalancers(configured, learned, node.now)
        self._node = node
        self._calls = calls
        self._on_event = on_event
        self._slots = BalancerSlots(configured)
        self._surveys = Calls(node, self._replied) if len(configured) < len(node.world.balancers) else None
        # Production uses one PUB socket for all balancers, but a simulated socket has only one connection.
        self._beats: dict[int, Socket] = {}
        self.endpoints: dict[int, str] = {}
        """Balancer index → the endpoint at which that balancer accepts requests from web servers."""
        for index, balancer in enumerate(configured):
            self._connect(index, balancer)

    def publish(self, frame: bytes) -> None:
        for socket in self._beats.values():
            socket.send((frame,))

    def wake_at(self) -> float:
        if self._surveys is None:
            return inf
        return max(self._node.now, min(self.known.wake_at(), self._surveys.wake_at()))

    def woken(self) -> None:
        surveys, now = self._surveys, self._node.now
        if surveys is None:
            return
        for endpoint in surveys.expire(now):
            surveys.drop(endpoint)
            self._answered(endpoint, None)
        for endpoint, realm in self.known.poll(self._calls.requester.realm, now):
            surveys.requester.realm = realm
            surveys.call(endpoint, encode(SURVEY), endpoint, now + SURVEY_TIMEOUT_S)

    def _replied(self, endpoint: str, body: memoryview, data: object) -> None:
        self._answered(endpoint, decode_reply(body))

    def _answered(self, endpoint: str, answer: object) -> None:
        self.known.answered(endpoint, answer, self._node.now)
        for index, balancer, event in self._slots.assign(self.known.endpoints):
            if index in self.endpoints:
                self._calls.drop(self.endpoints.pop(index))
                self._beats.pop(index).close()
            if balancer:
                self._connect(index, balancer)
            if event is not None:
                self._on_event(event)

    def _connect(self, index: int, balancer: str) -> None:
        host = Address.parse(balancer).host
        self._beats[index] = Socket(self._node.host, PUB, _BEATS_HWM)
        self._beats[index].connect(Address(host, BEATS_PORT).endpoint)
        self.endpoints[index] = Address(host, SERVERS_PORT).endpoint
        self._calls.link(self.endpoints[index]).on_link = partial(self._linked, index)

    def _linked(self, index: int, came_up: bool) -> None:
        if came_up:
            self._on_event(BalancerUp(index))
            self._node.arm()
