"""Checks that each page ends up with no surplus replicas, in as many failure domains as possible.

The checks inspect the disks directly. They use no production placement code, so they cannot share its bugs.
"""

from collections import defaultdict
from collections.abc import Iterable

from dws.sim.processes.server_node import ServerNode
from dws.sim.rules import require
from dws.sim.world import World


def holders_of(world: World) -> dict[str, list[ServerNode]]:
    """Return, for each visible page and kept version, the servers that have it on disk."""
    having = defaultdict(list)
    for server in world.servers:
        for key in server.disk.held:
            having[key].append(server)
    return {label: having[key] for label, key in world.stored.items()}


def check_placement(world: World) -> None:
    """Raise BrokenInvariant if a page has too many replicas or is in too few failure domains."""
    expected = world.options.copies
    for name, holders in holders_of(world).items():
        require(len(holders) <= expected, "surplus", f"{name} has {len(holders)} copies, expected {expected}")
    text = find_misplaced(world)
    require(not text, "apart", text)


def find_misplaced(world: World) -> str:
    """Describe the first page that could be spread over more failure domains, or return "" if there is none.
    """
    levels = range(1, 1 + max(len(_path(server)) for server in world.servers))
    possible = {level: min(world.options.copies, _places(world.servers, level)) for level in levels}
    for name, holders in holders_of(world).items():
        for level, count in possible.items():
            if _places(holders, level) < count:
                where = ", ".join("/".join(_path(holder)) for holder in holders)
                return f"{name} is on {where}, but could be in {count} failure domains at level {level}"
    return ""


def _places(servers: Iterable[ServerNode], level: int) -> int:
    return len({_path(server)[:level] for server in servers})


def _path(server: ServerNode) -> tuple[str, ...]:
    labels = server.place.split("/") if server.place else []
    return (*labels, server.host_name)
