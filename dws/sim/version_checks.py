"""The oracle's checks of kept versions: their retention, reads of them, and each balancer's copy of history.

Their replicas are checked together with those of current versions.
"""

from typing import Final

from dws.balancer.balancer import Balancer
from dws.balancer.rebuild import Rebuild
from dws.balancer.retired import Retired
from dws.protocol.names import format_version
from dws.sim.cluster import apply_change
from dws.sim.environment.buckets import bucket_of
from dws.sim.environment.disks import CatalogDisk
from dws.sim.environment.observer import DONE, LIST_VERSIONS, MISSING, REVISE, ClientCall
from dws.sim.environment.options import CLOCK
from dws.sim.environment.wall_clock import YEAR_S, true_time
from dws.sim.processes.balancer_node import SimBalancerNode
from dws.sim.processes.peer_node import PeerNode
from dws.sim.retention_model import RetentionModel, Timing
from dws.sim.rules import require
from dws.sim.world import World
from dws.stores.interface import Decision, StoredRevision

#: The end of a run waits for the periods that end within this time. All others last for days.
_SOON_S: Final = 3_600.0


class VersionChecks:
    def __init__(self, world: World) -> None:
        self._world = world
        self._model = RetentionModel(world.buckets)
        self._timings: dict[tuple[int, int], Timing] = {}
        """(change number, version) → when the balancer made that catalog change."""
        self.revised: set[str] = set()
        """The pages whose current version was changed by something other than a put or removal."""

    def handed(self, decision: Decision) -> None:
        world = self._world
        at = true_time(world.now)
        is_blind = world.balancer.wall_clock.hides_downtime(world.now)
        self._timings[decision.number, decision.version] = Timing(at, true_time(0.0) if is_blind else at)

    def decided(self, decision: Decision) -> None:
        world = self._world
        timing = self._timings.pop((decision.number, decision.version), None)
        if not decision.changes_entries:
            return
        assert timing is not None
        call, before = world.workload.calls.get(decision.batch), world.truth
        after = apply_change(dict(before), decision)
        self._model.decided(decision, call, before, after, timing)
        if decision.batch == bytes(16) or (call is not None and call.kind == REVISE):
            self.revised |= {name for name, _ in before.items() ^ after.items()}

    def rebuilt(self) -> None:
        world = self._world
        self.revised |= {name for name, _ in world.truths[-2].items() ^ world.truth.items()}
        self._model.rebuilt(world.truth, true_time(world.now))
        self.check_all()

    def check_read(self, call: ClientCall) -> None:
        """Check the outcome of a call that reads one version of a page, or lists its versions."""
        world, name = self._world, call.names[0]
        states = [
            {version for other, version in (*truth.items(), *kept) if other == name}
            for truth, kept in zip(world.truths[call.since :], world.kept_states[call.since :], strict=True)
        ]
        if call.kind == LIST_VERSIONS:
            is_right = call.outcome != DONE or sorted(call.listed) in map(sorted, states)
            require(is_right, "readable", f"{call.client} got a wrong list of the versions of {name}")
            return
        what = f"version {format_version(call.wanted)} of {name}"
        if call.outcome == MISSING:
            was_absent = any(call.wanted not in state for state in states)
            require(was_absent, "readable", f"{call.client} got NotFound for {what}, which is stored")
        elif call.outcome == DONE:
            was_stored = any(call.wanted in state for state in states)
            require(was_stored, "readable", f"{call.client} read {what}, which was not stored")
            is_same = call.got[name] == world.contents[name, call.wanted]
            require(is_same, "bytes", f"{call.client} read wrong content for {what}")

    def check_all(self) -> None:
        """Check that the durable catalog has the model's versions, and each idle balancer its history."""
        world = self._world
        if world.faults.is_catalog_old or world.balancer.rebuilds:
            return
        stored = {(name, record.version) for name, record in world.catalog.pages.items()}
        stored |= {key for key, each in world.catalog.history.items() if each.record is not None}
        differing = {key for key in stored if bucket_of(world.buckets, key[0])} ^ self._model.versions.keys()
        require(not differing, "kept", f"the durable catalog lacks or wrongly has {sorted(differing)}")
        for node in world.balancers:
            if node.leads or (isinstance(node, PeerNode) and node.is_settled):
                self._compare(node, world.catalog)

    def check_started(self, node: SimBalancerNode) -> None:
        """Check the history of a balancer that has just started or become the leader."""
        self._compare(node, node.disk if isinstance(node, PeerNode) else self._world.catalog)

    def _compare(self, node: SimBalancerNode, disk: CatalogDisk) -> None:
        if node.is_damaged:
            return
        machine = node.machine
        # A leader shows a durable change only after the caching gateways have confirmed it.
        if isinstance(machine, Rebuild | Retired) or (
            isinstance(machine, Balancer) and machine.decisions.durable != disk.decision
        ):
            return
        history = (each for each in machine.catalog.entries() if isinstance(each, StoredRevision))
        known = {(each.name, each.revision.version): each.revision for each in history}
        durable = {key: each.revision for key, each in disk.history.items()}
        differing = sorted(key for key in known | durable if known.get(key) != durable.get(key))
        require(not differing, "same-history", f"{node.name} differs from the durable history in {differing}")
        kept = (each.record for each in disk.history.values() if each.record is not None)
        for record in (*disk.pages.values(), *kept):
            entry = machine.catalog.pages.get(machine.catalog.key_of(record.name, record.version) or "")
            text = (
                f"{node.name} differs from the durable tags of {record.name} {format_version(record.version)}"
            )
            require(entry is None or entry.packed_extra == record.packed_extra, "same-history", text)

    def pending(self) -> str:
        """Describe a version that the balancer has yet to drop or purge, or return "" if there is none."""
        world = self._world
        now = true_time(world.now)
        for key, version in self._model.versions.items():
            if version.next_change_at > now + _SOON_S:
                continue
            revision = world.catalog.history[key].revision
            lock_end = revision.lock.retain_until if revision.lock else 0.0
            # A default retention that begins while the clock is ahead counts from the time that it shows.
            is_prolonged = revision.is_listed and lock_end > now + YEAR_S / 2
            if not (is_prolonged and CLOCK in world.faults.counts):
                return f"{version} is still kept, {now - version.next_change_at:+,.1f} s from its deadline"
        return ""
