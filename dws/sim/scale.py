"""Simulates a large cluster with preloaded pages on one CPU core.

It measures the time until all servers are in sync, a few virtual seconds of client work, and the time to
restore all replicas after servers die.
"""

from collections.abc import Callable
from math import ceil
from random import Random
from typing import Final

from blake3 import blake3
from msgspec import Struct
from msgspec.structs import replace

from dws.errors import ConfigError
from dws.protocol.config import Config
from dws.protocol.limits import RECORD_FORMAT
from dws.protocol.messages import Record
from dws.protocol.names import make_version
from dws.sim.environment.disks import DiskPage
from dws.sim.environment.observer import SimObserver
from dws.sim.environment.options import REGIONS, Options
from dws.sim.fuzz import NoConvergence, resume_drained
from dws.sim.placement_checks import find_misplaced, holders_of
from dws.sim.processes.server_node import ServerNode
from dws.sim.rules import require
from dws.sim.world import World
from dws.stores.interface import KnownServer

PAGES_MAX: Final = 10_000_000
_PAGE_BYTES: Final = 64
_STEP_S: Final = 0.5
_TIMEOUT_S: Final = 600.0
#: The time within which a change on a disk must reach the balancer.
_REPORTED_S: Final = 2.0


class ScaleStage(Struct):
    """The result of one stage of `dws sim scale`. `virtual_s` is the simulated time that the stage took."""

    name: str
    virtual_s: float
    events: int
    text: str


def run(
    options: Options, pages: int, kill: int | None, report: Callable[[ScaleStage], None], seed: int = 1
) -> None:
    """Run the scale simulation, and call `report` with the result of each stage.

    `kill` servers die, region by region. None kills one whole region, or one server if there are no regions.
    Raise ConfigError for invalid arguments, and NoConvergence or BrokenInvariant if the cluster misbehaves.
    """
    if kill is None:
        kill = ceil(options.servers / options.regions) if options.places == REGIONS else 1
    if not 1 <= pages <= PAGES_MAX:
        raise ConfigError(f"pages: must be 1 to {PAGES_MAX}, got {pages}")
    if not 0 <= kill <= options.servers - options.copies:
        left = options.servers - kill
        text = f"{options.copies} copies need at least {options.copies} surviving servers"
        raise ConfigError(f"kill: {text}, but this value leaves {max(0, left)}")
    world = World(seed, options, SimObserver())
    world.config = replace(Config(), policy=options.policy, copies=options.copies)
    world.remembers = False
    preload(world, pages, Random(f"scale {seed}"))
    world.start()
    _until(world, "start", report, _in_sync, f"{options.servers:,} servers with {pages:,} pages are in sync")
    _work(world, report)
    if kill:
        world.servers.sort(key=lambda server: server.place)
        for server in world.servers[:kill]:
            server.crash()
        del world.servers[:kill]
        lost = sum(not holders for holders in holders_of(world).values())
        require(not lost, "lost", f"{lost:,} pages had all their copies on the servers that were killed")
        killed = "1 server was" if kill == 1 else f"{kill:,} servers were"
        text = f"all pages have {options.copies} live copies, after {killed} killed"
        _until(world, "repair", report, _has_copies, text)
    if options.places == REGIONS:
        _until(world, "apart", report, _is_spread, "each page is in as many regions as possible")


def preload(world: World, pages: int, rng: Random, page_bytes: int = _PAGE_BYTES) -> None:
    """Preload pages onto the disks and into the catalog, as if they had been uploaded long ago."""
    copies = world.options.copies
    head = world.catalog.open()
    held: list[list[DiskPage]] = [[] for _ in world.servers]
    by_place: dict[str, list[int]] = {}
    for index, server in enumerate(world.servers):
        by_place.setdefault(server.place, []).append(index)
    regions = list(by_place.values())
    for number in range(1, pages + 1):
        name = f"/page-{number}"
        data = name.encode().ljust(page_bytes, b".")
        version = make_version(head.epoch, number)
        digest = blake3(data).digest()
        record = Record(name, version, bytes(16), len(data), digest, b"", "", 0.0, RECORD_FORMAT)
        world.catalog.pages[name] = record
        world.truth[name] = version
        for holder in _choose_holders(regions, copies, rng):
            held[holder].append(DiskPage(record, data, b""))
    for number, (server, load) in enumerate(zip(world.servers, held, strict=True), 1):
        server.disk.load(load)
        server.disk.identity = replace(
            server.disk.identity, cluster=head.cluster, start_epoch=head.epoch, start_nonce=head.nonce
        )
        known = KnownServer(number, server.disk.identity.server, server.server_name)
        world.catalog.servers.append(known)
    world.catalog.last_number = len(world.servers)
    world.workload.names = list(world.truth)


def _choose_holders(regions: list[list[int]], copies: int, rng: Random) -> list[int]:
    """Choose one random server in each of `copies` regions, or any servers if there are too few regions."""
    if len(regions) >= max(2, copies):
        return [rng.choice(region) for region in rng.sample(regions, copies)]
    return rng.sample(range(sum(map(len, regions))), copies)


def _work(world: World, report: Callable[[ScaleStage], None]) -> None:
    events, began = world.clock.executed, world.now
    world.workload.begin()
    world.run(world.options.seconds)
    world.workload.stop()
    world.run(_TIMEOUT_S, until=lambda: not world.workload.open)
    text = f"{world.workload.ended:,} calls by {world.options.clients} clients"
    report(ScaleStage("work", world.now - began, world.clock.executed - events, text))


def _until(
    world: World, name: str, report: Callable[[ScaleStage], None], is_done: Callable[[World], bool], text: str
) -> None:
    events, began = world.clock.executed, world.now
    while not is_done(world):
        if world.now - began > _TIMEOUT_S:
            raise NoConvergence(f"timed out after {_TIMEOUT_S:g} s waiting until {text}")
        world.run(_STEP_S)
    world.check_all()
    report(ScaleStage(name, world.now - began, world.clock.executed - events, text))


def _in_sync(world: World) -> bool:
    balancer = world.balancer.balancer
    return all(server.live for server in balancer.members.by_number.values()) and _has_copies(world)


def _is_spread(world: World) -> bool:
    """Return True if the replicas on disk are spread over as many failure domains as possible.

    Surplus replicas are ignored, because deleting them all would take too long in a cluster of this size.
    """
    resume_drained(world)
    return not find_misplaced(world)


def _has_copies(world: World) -> bool:
    """Return True if the balancer sees enough live replicas of every page, and check that view against the
    disks."""
    balancer = world.balancer.balancer
    here = {server.disk.identity.server for server in world.servers}
    members = balancer.members.by_number.items()
    live = {number for number, server in members if server.live and server.id in here}
    if any(len(live.intersection(holders)) < world.options.copies for _, holders in balancer.catalog.groups):
        return False
    _check_replica_map(world)
    return True


def _check_replica_map(world: World) -> None:
    """Raise BrokenInvariant if the balancer's replica map keeps differing from a live server's disk.

    A brief difference is normal, because replicas may still be moving, and their reports take time to arrive.
    """
    balancer, until = world.balancer.balancer, world.now + _REPORTED_S

    def differs(server: ServerNode) -> bool:
        known = balancer.members.by_id[server.disk.identity.server]
        return known.live and balancer.catalog.inventories[known.number].sums != server.disk.summary()[1]

    differing = world.servers
    while differing := list(filter(differs, differing)):
        require(world.now < until, "picture", f"the replica map of {differing[0].name} differs from its disk")
        world.run(_STEP_S)
