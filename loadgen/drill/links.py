"""The network between a drill's nodes, where it is to fail: relays that cut one node off."""

from collections.abc import Iterable

from dws.errors import DwsError
from loadgen.drill.relay import BACK, FORWARD, Relay


class NotPossible(DwsError):
    """The drill cannot be made here; the text says why."""

    code = "not-possible"


class Links:
    """The relays of the nodes, by the nodes' names. On each of them, FORWARD leads to the node."""

    def __init__(self) -> None:
        self._relays: dict[tuple[str, str], Relay] = {}

    def put(self, name: str, near: str, address: str, ports: Iterable[int]) -> None:
        """Relay each of these ports to the same one of 127.0.0.1, instead of earlier ones.

        `near` is FORWARD for the node's own ports, and BACK for the ports by which it reaches others.
        """
        if old := self._relays.get((name, near)):
            old.close()
        relay = self._relays[name, near] = Relay()
        try:
            for port in ports:
                relay.listen((address, port), ("127.0.0.1", port), near)
        except OSError as error:
            raise NotPossible(f"a proxy cannot listen at {address}: {error}") from error

    def cut(self, name: str, *ways: str) -> None:
        """Cut a node off: nothing reaches it (FORWARD), nothing comes from it (BACK), or both by default."""
        for relay in self._of(name):
            relay.cut(*ways)

    def heal(self, name: str) -> None:
        for relay in self._of(name):
            relay.heal()

    def passed_bytes(self, name: str) -> int:
        return sum(relay.passed_bytes() for relay in self._of(name))

    def close(self) -> None:
        for relay in self._relays.values():
            relay.close()

    def _of(self, name: str) -> list[Relay]:
        return [self._relays[name, near] for near in (FORWARD, BACK) if (name, near) in self._relays]
