"""Runs one simulation from a seed and reports the result.

Phase 1 checks safety: clients work while faults are injected. Phase 2 checks liveness: faults and new work
stop, and crashed nodes restart. Within `calm_s` the cluster must converge: every visible page has the
required number of replicas, the balancer's replica map matches the disks, no disk holds garbage, and no
request is pending. Finally, a client reads every page and every kept version.
"""

import traceback
from collections.abc import Callable
from typing import Final

from msgspec import Struct

from dws.balancer.balancer import Balancer
from dws.balancer.rebuild import Rebuild
from dws.catalog.catalog import Catalog
from dws.catalog.entries import name_in
from dws.protocol.messages import ConfirmFolder, Resume
from dws.protocol.names import epoch_of
from dws.sim.environment.observer import DONE, BrokenInvariant, SimObserver
from dws.sim.environment.options import Options
from dws.sim.oracle import Oracle
from dws.sim.placement_checks import check_placement, find_misplaced
from dws.sim.processes.app_node import is_up_to_date
from dws.sim.processes.peer_node import PeerNode
from dws.sim.version_workload import VersionWorkload
from dws.sim.world import World

OK, BROKEN, NO_CONVERGENCE, CRASH = "ok", "broken invariant", "no convergence", "crash of a machine"
#: Result kind → exit code of `dws sim`. Exit code 2 is for usage errors.
EXIT_CODES: Final = {OK: 0, BROKEN: 10, NO_CONVERGENCE: 11, CRASH: 12}

#: The time for every web server to register and synchronize before the workload starts.
_WARM_UP_S: Final = 1.0
_POLL_S: Final = 0.5
_READ_S: Final = 8.0


class NoConvergence(Exception):
    """The cluster did not converge in time after the faults ended. The message names the unfinished work."""


class RunResult(Struct):
    """The result of one simulation run.

    Attributes:
        at_s: The virtual time since the start of the run.
        event: The number of the event that failed, or of the last event.
        digest: A hash of the whole event trace up to that point.
        log: The last log lines of the run.
    """

    seed: int
    kind: str
    text: str
    at_s: float
    event: int
    digest: str
    rule: str = ""
    calls: int = 0
    faults: int = 0
    log: list[str] = []


def run(
    seed: int,
    options: Options,
    observer: SimObserver | None = None,
    prepare: Callable[[World], None] | None = None,
) -> RunResult:
    """Run the simulation for one seed and return its result.

    The default observer checks all invariants. Hand-written scenarios use `prepare` to modify the simulated
    cluster before it starts.
    """
    world = World(seed, options, Oracle() if observer is None else observer)
    if prepare is not None:
        prepare(world)
    kind, text, rule = OK, "", ""
    try:
        play(world)
    except BrokenInvariant as error:
        kind, text, rule = BROKEN, str(error), error.rule
    except NoConvergence as error:
        kind, text = NO_CONVERGENCE, str(error)
    except Exception as error:
        frame = traceback.extract_tb(error.__traceback__)[-1]
        where = f"{frame.filename.rpartition('/')[2]}:{frame.lineno} in {frame.name}"
        kind, text = CRASH, f"{type(error).__name__}: {error} ({where})"
    return verdict(world, kind, text, rule)


def verdict(world: World, kind: str, text: str, rule: str = "") -> RunResult:
    return RunResult(
        world.seed, kind, text, world.elapsed_s, world.clock.executed, world.trace.hexdigest(), rule,
        world.workload.ended, sum(world.faults.counts.values()), list(world.log),
    )  # fmt: skip


def play(world: World) -> None:
    """Run a workload with faults, then let the cluster recover. Raise an exception if a check fails."""
    world.start()
    world.run(_WARM_UP_S)
    if isinstance(world.workload, VersionWorkload):
        _create_buckets(world, world.workload)
    _work(world)
    if world.options.rebuild:
        world.rebuild()
        if not world.run(world.options.calm_s, until=lambda: not world.balancer.rebuilds):
            raise NoConvergence(f"the catalog was not rebuilt within {world.options.calm_s:g} s")
        settle(world)
        _work(world)


def _create_buckets(world: World, workload: VersionWorkload) -> None:
    while world.elapsed_s < world.options.calm_s + _WARM_UP_S:
        call = workload.create_buckets()
        world.run(_READ_S, until=lambda: not workload.open)
        if call.outcome == DONE:
            return
        world.run(_POLL_S)
    raise NoConvergence(f"cannot create the buckets: {call.error or 'timed out'}")


def _work(world: World) -> None:
    options = world.options
    world.note("run", "", "work and faults begin")
    world.network.late_s = options.late_s
    world.workload.begin()
    world.faults.begin()
    world.run(options.seconds)
    settle(world)


def settle(world: World) -> None:
    """Stop injecting faults, wait for the simulated cluster to recover, and run the final checks."""
    world.note("run", "", "the faults end, and no new work begins")
    world.workload.stop()
    world.faults.stop()
    world.network.late_s = 0.0
    world.fsync_longest_s = min(world.fsync_longest_s, 0.02)
    for node in world.nodes:
        world.revive(node)
    began = calm_since = world.now
    while why := unrest(world):
        resume_drained(world)
        _confirm_folders(world)
        if _awaits_clock(world, why):
            calm_since = world.now
        if world.now - calm_since > world.options.calm_s:
            raise NoConvergence(f"{world.options.calm_s:g} s after the faults ended, {why}")
        world.run(_POLL_S)
    world.note("run", "", f"converged after {world.now - began:.1f} s")
    world.check_all()
    check_final_state(world)
    check_placement(world)
    _read_all(world)
    if isinstance(world.workload, VersionWorkload):
        _read_kept(world, world.workload)
    world.observer.check_end()


def _awaits_clock(world: World, why: str) -> bool:
    """Return True if all that is left is a period that cannot end while the balancer distrusts its clock."""
    is_last = world.options.history and why == world.observer.pending()
    return is_last and world.balancer.balancer.clock.doubted_s(world.now) > 0


def unrest(world: World) -> str:
    """Return the reason why the cluster has not converged yet, or "" if it has converged."""
    if world.workload.open:
        longest = min(world.workload.open, key=lambda call: call.began)
        what = f"{longest.kind} {longest.names} by {longest.client} ({world.now - longest.began:.1f} s old)"
        return f"{len(world.workload.open)} client calls are still running; the oldest is {what}"
    # A request can still take effect after the call that sent it has ended.
    for node in world.balancers:
        if node.wall_clock.error_s:
            return f"the clock of {node.name} is still wrong"
        if node.host.unread:
            return f"{node.name} has not read all messages that arrived while it was paused"
        if isinstance(node, PeerNode) and not node.is_settled:
            return f"{node.name} has not applied all entries of the balancers' log in etcd"
        if not is_up_to_date(node.front.apps, world.apps, world.now):
            return f"{node.name} has an outdated list of app processes"
        for client in world.clients:
            if client.up and (unread := client.calls.unread(node.clients_endpoint)):
                return f"{unread} requests from {client.name} are still in flight"
    balancer = world.balancer.machine
    if not isinstance(balancer, Balancer):
        return "the catalog is being rebuilt"
    if balancer.closure.reason:
        return balancer.closure.reason
    if any(len(service.replier) for service in world.balancer.services):
        return "the balancer has requests that it has not replied to"
    if world.options.history and balancer.decisions.handed > balancer.decisions.durable:
        return "the balancer is still writing to its catalog"
    if balancer.batches.uncommitted:
        return f"{len(balancer.batches.uncommitted)} batches are open"
    for server in world.servers:
        if len(server.service.replier):
            return f"{server.name} has requests that it has not replied to"
        known = balancer.members.by_id.get(server.disk.identity.server)
        if known is None or not known.live:
            return f"{server.name} is not live"
        if not known.counts:
            reason = known.unhealthy or "it is drained"
            return f"the balancer does not count the replicas on {server.name}: {reason}"
        inventory = balancer.catalog.inventories[known.number]
        if inventory.sums != server.disk.summary()[1]:
            return f"the balancer's list of the pages on {server.name} differs from that server's disk"
        has_garbage = not all(_may_keep(world, known.id, version) for _, version in inventory.strays)
        if has_garbage or server.disk.staged or len(server.writer):
            return f"{server.name} still has obsolete pages, unfinished uploads or pending writes"
    copies = {label: world.good_copies(key) for label, key in world.stored.items()}
    few = [name for name, count in copies.items() if count < world.options.copies]
    if few:
        return f"{len(few)} pages have too few copies; for example, {few[0]} has {copies[few[0]]}"
    if why := _pending_replication(world) or world.observer.pending():
        return why
    if balancer.dispatcher.pending_jobs() and not world.faults.lost_disks:
        return f"{balancer.dispatcher.pending_jobs()} copy or delete jobs are still pending"
    return ""


def _may_keep(world: World, server_id: bytes, version: int) -> bool:
    """Return True if a server may keep a page version that the catalog lacks.

    A server that was forgotten after a rebuild joins again as a new one. The balancer then no longer knows
    that the rebuild read it, so it keeps that server's data from before the rebuild.
    """
    rebuild = world.last_rebuild
    if rebuild is None or epoch_of(version) >= rebuild.epoch:
        return False
    number = world.balancer.balancer.members.by_id[server_id].number
    return all(number != read.number for read in rebuild.servers)


def _pending_replication(world: World) -> str:
    """Return why replicas still need to be copied or deleted according to the balancer, or "" if none do."""
    status = world.balancer.balancer.report.status(world.now)
    if status.repair.missing or status.repair.moving:
        reason = status.repair.text or "repair is running"
        return f"{status.repair.missing} pages have too few copies: {reason}"
    if status.repair.surplus:
        return f"{status.repair.surplus} pages have too many copies"
    if status.rebalance.running:
        return f"a rebalance is still running: {status.rebalance.text or 'pages are being copied'}"
    if status.hot:
        return f"{status.hot[0].name} is still marked as a hot page"
    # The status keeps counting the failure domain of a server that is permanently lost.
    all_are_here = len(world.servers) == len(world.disks)
    if status.separation.too_near and (all_are_here or find_misplaced(world)):
        reason = status.separation.text or "they are being copied"
        return f"{status.separation.too_near} pages are in too few failure domains: {reason}"
    return ""


def resume_drained(world: World) -> None:
    """Cancel every server drain. A delayed drain request can arrive long after the workload has stopped."""
    machine = world.balancer.machine
    if isinstance(machine, Balancer) and not world.workload.open:
        for server in machine.members.by_id.values():
            if server.draining:
                world.workload.ask(Resume(server.name, server.number))


def _confirm_folders(world: World) -> None:
    machine = world.balancer.machine
    if isinstance(machine, Balancer) and machine.closure.unconfirmed and not world.workload.open:
        world.workload.ask(ConfirmFolder("/"))


def check_final_state(world: World) -> None:
    """Check that the disks hold exactly the pages in the catalog, byte for byte, and nothing else."""
    for server in world.servers:
        for key, held in server.disk.held.items():
            name, version = key
            if not (world.is_stored(name, version) or _may_keep(world, server.disk.identity.server, version)):
                raise BrokenInvariant(
                    "garbage", f"{server.name} still stores {name} {version}, which is not current or kept"
                )
            if key not in server.disk.rotten and held.data != world.contents[key]:
                raise BrokenInvariant("bytes", f"{server.name} stores wrong content for {name} {version}")
    stored = set(world.stored.values())
    on_disk = {name: record.version for name, record in world.catalog.pages.items()}
    if on_disk != world.truth or _versions_in(world.balancer.balancer.catalog) != stored:
        raise BrokenInvariant("catalog", "the catalog in memory or on disk differs from the commits")
    for node in world.balancers:
        if isinstance(node, PeerNode) and not isinstance(node.machine, Rebuild):
            own = {name: record.version for name, record in node.disk.pages.items()}
            if own != world.truth or _versions_in(node.machine.catalog) != stored:
                raise BrokenInvariant("catalog", f"the catalog of {node.name} differs from the log in etcd")


def _versions_in(catalog: Catalog) -> set[tuple[str, int]]:
    return {(name_in(key), entry.version) for key, entry in catalog.pages.items()}


def _read_kept(world: World, workload: VersionWorkload) -> None:
    """Check that a client can read every kept version. The oracle checks the content."""
    for name, version in sorted(world.kept):
        call = workload.read_version(name, version)
        world.run(_READ_S + 2 * world.slowest_read_s(), until=lambda: not workload.open)
        if call.outcome != DONE:
            raise NoConvergence(f"cannot read the kept {name} {version}: {call.error or 'timed out'}")


def _read_all(world: World) -> None:
    """Check that a client can read every page and gets the correct content."""
    names = sorted(world.truth)
    # A tiny socket queue is also a fault: it drops part of each burst, which costs a timeout.
    world.widen_queues()
    calls = world.workload.read_all(names)
    # Small pages are read twice.
    world.run(_READ_S + 2 * world.slowest_read_s(), until=lambda: not world.workload.open)
    for call in calls:
        if call.outcome != "done":
            raise NoConvergence(f"cannot read {call.names} after convergence: {call.error or 'timed out'}")
        for name in call.names:
            data = call.got.get(name)
            if data is not None and data != world.contents[name, world.truth[name]]:
                raise BrokenInvariant("bytes", f"a read of {name} returned content that differs from the put")
