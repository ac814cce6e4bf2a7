"""A simulated app process, which only registers with the balancers and sends heartbeats.

Requests to apps do not pass through a balancer, so they are not simulated.
"""

from typing import Any, Final

from dws.balancer.members.apps import AppRegistry
from dws.protocol.messages import AppBeat, AppHello, Apps, AppWelcome, decode_server_reply, encode
from dws.sim.processes.nodes import BEATS_PORT, SERVERS_PORT, Calls, Node, NodeEnvironment
from patterns.address import Address
from patterns.heartbeat import Beater
from patterns.request_reply import NO_REALM
from patterns.sim.network import PUB, Socket

_EVERY_S: Final = 1.0
_PORT: Final = 6000
_IDLE: Final = encode(AppBeat(0, 0, 0, 0, 0.0, [], 0.0))


class SimAppNode(Node):
    """A simulated process of app "blue" (odd `number`) or "green" (even). Both claim the same URL prefix."""

    def __init__(self, world: NodeEnvironment, number: int) -> None:
        super().__init__(world, f"app-{number}")
        self.app_name = "blue" if number % 2 else "green"

    def begin(self) -> None:
        peer = self.world.rng_nodes.randbytes(16)
        endpoint = Address(self.name, _PORT + self.host.life).endpoint
        self.hello = AppHello(peer, f"shop:{self.app_name}", self.app_name, "/shop/", endpoint, 8, self.now)
        self._calls = Calls(self, self._welcomed, learn_realm=True)
        self._beater = Beater(NO_REALM, peer, 1)
        self._beats = {each.name: Socket(self.host, PUB, self.world.hwm) for each in self.world.balancers}
        for host, socket in self._beats.items():
            socket.connect(Address(host, BEATS_PORT).endpoint)
        self._next_at = self.now

    def wake_at(self) -> float:
        return self._next_at

    def woken(self) -> None:
        self._next_at = self.now + _EVERY_S
        self._calls.expire(self.now)
        self._beater.realm = self._calls.requester.realm
        beat = self._beater.beat(_IDLE)
        for host, socket in self._beats.items():
            self._calls.call(Address(host, SERVERS_PORT).endpoint, encode(self.hello), host, self._next_at)
            socket.send((beat,))

    def _welcomed(self, tag: Any, body: memoryview, data: Any) -> None:
        welcome = decode_server_reply(body)
        assert isinstance(welcome, AppWelcome), welcome
        self.hello.draining = welcome.draining


def is_up_to_date(registry: AppRegistry, apps: list[SimAppNode], now: float) -> bool:
    """Return True if a balancer's app registry lists exactly the running app processes, and routes the URL
    prefix that they all claim to the oldest app that is not draining."""
    hellos = sorted((app.hello for app in apps if app.up), key=lambda each: (each.since, each.peer))
    owner = next((each.app for each in hellos if not each.draining), None)
    registered = registry.routing_table(Apps(), now).apps or []
    is_draining = {each.endpoint: each.draining for each in registered}
    return is_draining == {each.endpoint: each.app != owner for each in hellos}
