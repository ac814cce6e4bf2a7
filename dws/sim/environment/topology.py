"""Assigns hosts, ports and failure domains ("places") to simulated servers and clients.

It has its own random stream, so a seed has the same workload and faults in every topology. A place is only a
label and does not affect message latency.
"""

from random import Random
from typing import Final

from dws.sim.environment.options import HOSTS, REGIONS, ROOMS, Options

_SERVERS_PER_HOST: Final = 2
_ROOMS: Final = 2
#: With `places_change`, the fraction of nodes that start without a place, and of restarts that pick a new
#: one.
_MOVING_SHARE: Final = 0.5
#: A server's port numbers wrap around after this many restarts.
_STARTS_MAX: Final = 5_000


class Topology:
    """The hosts, ports and failure domains of simulated servers and clients, which are numbered from 1."""

    def __init__(self, seed: int, options: Options) -> None:
        self._rng = Random(f"topology {seed}")
        self._options = options

    def host(self, server: int) -> str:
        """Return the host name used in a server's endpoints."""
        if self._options.places == HOSTS:
            return f"host-{(server - 1) // _SERVERS_PER_HOST + 1}"
        return f"web-{server}"

    def port_offset(self, server: int, start_count: int) -> int:
        """Return a port offset for this server that no other server on its host uses."""
        offset = start_count % _STARTS_MAX if self._options.ports_change else 1
        if self._options.places == HOSTS:
            return offset * _SERVERS_PER_HOST + server % _SERVERS_PER_HOST
        return offset

    def first_place(self, number: int) -> str:
        """Return the initial failure domain of a server or client. Regions are assigned round-robin."""
        return "" if self._moves() else self._place_in((number - 1) % self._options.regions)

    def next_place(self, place: str) -> str:
        """Return a server's failure domain after a restart, which may differ from its previous one."""
        return self._place_in(self._rng.randrange(self._options.regions)) if self._moves() else place

    def _moves(self) -> bool:
        return self._options.places_change and self._rng.random() < _MOVING_SHARE

    def _place_in(self, region: int) -> str:
        if self._options.places == ROOMS:
            return f"region-{region + 1}/room-{self._rng.randint(1, _ROOMS)}"
        return f"region-{region + 1}" if self._options.places == REGIONS else ""
