"""The network between a drill's nodes, where it is to fail: proxies that cut one node off.

What lives here: which proxies are a node's, and which way through them leads to it. What must not: what a
proxy does (proxy.py), and which node is cut off when (faults.py).
"""

from collections.abc import Iterable
from contextlib import ExitStack
from typing import Final

from dws.errors import DwsError
from loadgen.drill.proxy import BACK, FORWARD, TcpProxy

_OTHER: Final = {FORWARD: BACK, BACK: FORWARD}


class NotPossible(DwsError):
    """The drill cannot be made here; the text says why."""

    code = "not-possible"


class Links:
    """Nodes', by their names. towards: the way by which bytes come to a node. FORWARD through proxies before
    its own sockets, BACK through those by which it reaches others."""

    def __init__(self) -> None:
        self._proxies: dict[tuple[str, str], list[TcpProxy]] = {}

    def put(self, name: str, towards: str, address: str, ports: Iterable[int]) -> None:
        """A proxy at each of these ports, to the same one of 127.0.0.1, instead of earlier ones; all or
        none. Raises NotPossible."""
        for old in self._proxies.pop((name, towards), []):
            old.close()
        with ExitStack() as made:
            try:
                proxies = [made.enter_context(TcpProxy(("127.0.0.1", port), address, port)) for port in ports]
            except OSError as error:
                raise NotPossible(f"a proxy cannot listen at {address}: {error}") from error
            made.pop_all()
        self._proxies[name, towards] = proxies

    def cut(self, name: str, *, towards: bool, away: bool) -> None:
        """Cut a node off: nothing reaches it (towards), nothing comes from it (away)."""
        for proxy, to_node in self._of(name):
            if towards:
                proxy.cut(to_node)
            if away:
                proxy.cut(_OTHER[to_node])

    def heal(self, name: str) -> None:
        for proxy, _ in self._of(name):
            proxy.heal()

    def passed_bytes(self, name: str) -> int:
        return sum(proxy.passed_bytes() for proxy, _ in self._of(name))

    def close(self) -> None:
        """End all proxies, even if one cannot be ended."""
        with ExitStack() as stack:
            for proxies in self._proxies.values():
                for proxy in proxies:
                    stack.callback(proxy.close)

    def _of(self, name: str) -> list[tuple[TcpProxy, str]]:
        return [(proxy, way) for way in (FORWARD, BACK) for proxy in self._proxies.get((name, way), [])]
