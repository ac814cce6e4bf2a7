"""Where the servers and clients of a simulated cluster say that they are.

What lives here: hosts, ports and places, from a random stream of their own, so that the same seed has the
same work and faults whatever its places are. What must not: where copies ought to lie (spacing.py).

A place is a name alone: how long messages take is drawn without regard to it.
"""

from random import Random
from typing import Final

from dws.sim.options import HOSTS, REGIONS, ROOMS, Options

_SERVERS_A_HOST: Final = 2
_ROOMS: Final = 2
#: Where places change: so many servers begin without one, and so many restarts bring a new one.
_MOVING_SHARE: Final = 0.5
#: After so many lives a server's ports come round again.
_LIVES_MAX: Final = 5_000


class Topology:
    """Servers and clients are known by their numbers, from 1."""

    def __init__(self, seed: int, options: Options) -> None:
        self._rng = Random(f"topology {seed}")
        self._options = options

    def host(self, server: int) -> str:
        """As its endpoints name it."""
        if self._options.places == HOSTS:
            return f"host-{(server - 1) // _SERVERS_A_HOST + 1}"
        return f"web-{server}"

    def port_offset(self, server: int, life: int) -> int:
        """One that no other server of its host has."""
        offset = life % _LIVES_MAX if self._options.ports_change else 1
        if self._options.places == HOSTS:
            return offset * _SERVERS_A_HOST + server % _SERVERS_A_HOST
        return offset

    def first_place(self, number: int) -> str:
        """Of a server or a client. Regions take turns."""
        return "" if self._moves() else self._place_in((number - 1) % self._options.regions)

    def next_place(self, place: str) -> str:
        """Of a server that starts again."""
        return self._place_in(self._rng.randrange(self._options.regions)) if self._moves() else place

    def _moves(self) -> bool:
        return self._options.places_change and self._rng.random() < _MOVING_SHARE

    def _place_in(self, region: int) -> str:
        if self._options.places == ROOMS:
            return f"region-{region + 1}/room-{self._rng.randint(1, _ROOMS)}"
        return f"region-{region + 1}" if self._options.places == REGIONS else ""
