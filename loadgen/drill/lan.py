"""Hosts of a drill's own on one machine: each a network namespace, all on one bridge, which leads nowhere.

What lives here: making and unplugging them, and being on one. What must not: what runs there
(hosts_cluster.py).

Hosts may also be at other *sites*, each of which has a bridge of its own, some way off (wan.py).

Nothing of it has a name or a file outside: the kernel removes it all when the drill and its nodes have ended,
however they ended. It takes root.
"""

import os
from collections.abc import Mapping
from contextlib import AbstractContextManager, ExitStack
from typing import Final

from loadgen.drill import namespaces
from loadgen.drill.namespaces import ip
from loadgen.drill.wan import Wan

_BRIDGE: Final = "dws"
#: What each host calls its network card.
_CARD: Final = "host0"
_NOBODY: Final = "02:00:00:00:ff:ff"
_NETWORK: Final = "192.0.2"
#: The host of the drill itself, with all clients.
_DRILL: Final = 1


def address(number: int) -> str:
    """Of a host, which are numbered from 1."""
    return f"{_NETWORK}.{10 + number}"


class Lan:
    """Until `close` this thread is in this network, and so are all threads and processes that it starts.

    sites: of the hosts that are not where the drill is. round_trip_s: between any two sites.
    Raises NotPossible.
    """

    def __init__(self, sites: Mapping[int, str] | None = None, round_trip_s: float = 0.0) -> None:
        self._sites = sites or {}
        self._hosts: dict[int, int] = {}
        with ExitStack() as self._resources:
            self._inside = self._resources.enter_context(namespaces.isolated())
            ip("link", "add", _BRIDGE, "type", "bridge")
            ip("address", "add", f"{_NETWORK}.{_DRILL}/24", "dev", _BRIDGE)
            ip("link", "set", _BRIDGE, "up")
            if self._sites:
                self._add_sites(round_trip_s)
            self._resources = self._resources.pop_all()

    def _add_sites(self, round_trip_s: float) -> None:
        others = sorted(set(self._sites.values()))
        for site in others:
            ip("link", "add", "name", site, "up", "type", "bridge")
        self._resources.callback(Wan(map(_uplink, (_BRIDGE, *others)), round_trip_s).close)
        for site in (_BRIDGE, *others):
            self.reconnect(site)

    def cut_off(self, site: str) -> None:
        """Its hosts reach each other, and nobody else."""
        ip("link", "set", _uplink(site), "nomaster")

    def reconnect(self, site: str) -> None:
        ip("link", "set", _uplink(site), "master", site)

    def plug_in(self, number: int) -> None:
        """One that was unplugged is a new host at the same address: it knows of no earlier connection."""
        self._hosts[number] = namespaces.new()
        with self.on(number):
            inside = f"/proc/{os.getpid()}/fd/{self._inside}"
            # A network card that stays: others send to where they found the host before.
            peer = "type", "veth", "peer", "name", _port(number), "netns", inside
            ip("link", "add", _CARD, "address", _hardware(number), *peer)
            ip("address", "add", f"{address(number)}/24", "dev", _CARD)
            ip("link", "set", _CARD, "up")
        ip("link", "set", _port(number), "master", self._sites.get(number, _BRIDGE), "up")

    def unplug(self, number: int) -> None:
        """Nothing comes from it any more, not even that its connections have ended."""
        ip("link", "delete", _port(number))
        os.close(self._hosts.pop(number))

    def cut(self, one: int, other: int) -> None:
        """What these two send each other goes to a card that nobody has. They are not told."""
        for here, there in ((one, other), (other, one)):
            self._set_neighbour(here, there, _NOBODY, "permanent")

    def heal(self, one: int, other: int) -> None:
        for here, there in ((one, other), (other, one)):
            self._set_neighbour(here, there, _hardware(there), "reachable")

    def _set_neighbour(self, here: int, there: int, hardware: str, state: str) -> None:
        with self.on(here):
            ip("neigh", "replace", address(there), "lladdr", hardware, "nud", state, "dev", _CARD)

    def on(self, number: int) -> AbstractContextManager[None]:
        """What is started within runs on this host."""
        return namespaces.within(self._hosts[number])

    def close(self) -> None:
        """Leave the network. Again: nothing."""
        self._resources.close()
        while self._hosts:
            os.close(self._hosts.popitem()[1])


def _hardware(number: int) -> str:
    """The address of a host's network card."""
    return f"02:00:00:00:00:{number:02x}"


def _uplink(site: str) -> str:
    """Where a site's bridge leads to the others."""
    return f"{site}-wan"


def _port(number: int) -> str:
    """Where a host is plugged in at the bridge."""
    return f"host{number}"
