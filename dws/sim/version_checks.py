"""The oracle's checks of kept versions, against a model of which ones a cluster must keep, and for how long.

The model follows the clients' calls in true simulated time. It uses none of the balancer's rules, and none of
the times or locks that the balancer records, so it cannot share their bugs or those of a wrong clock. The
replicas of kept versions are checked together with those of current versions.
"""

from math import inf
from typing import Final

from msgspec import Struct

from dws.balancer.balancer import Balancer
from dws.balancer.rebuild import Rebuild
from dws.balancer.retired import Retired
from dws.protocol.messages import GOVERNANCE, Action, ObjectLock
from dws.protocol.names import format_version
from dws.sim.cluster import apply_change
from dws.sim.environment.buckets import bucket_of
from dws.sim.environment.disks import CatalogDisk
from dws.sim.environment.observer import DONE, LIST_VERSIONS, MISSING, REVISE, ClientCall
from dws.sim.environment.options import CLOCK
from dws.sim.environment.wall_clock import YEAR_S, true_time
from dws.sim.processes.balancer_node import SimBalancerNode
from dws.sim.processes.peer_node import PeerNode
from dws.sim.rules import require
from dws.sim.world import World
from dws.stores.interface import Decision, PageChange, StoredRevision
from dws.tenancy.records import Bucket

#: Unix times are floats, which lose some precision.
_ROUNDING_S: Final = 0.001


class Timing(Struct, frozen=True):
    """The true Unix time `at` of a catalog change, and the time from which its periods must be honoured.

    The two differ only for a balancer that cannot know the time (`WallClock.hides_downtime`).
    """

    at: float
    counted_from: float


class ModelVersion(Struct):
    """One stored version. Times are true Unix times, and inf means "not yet".

    Attributes:
        ended_at: When it was last replaced or removed.
        dropped_at: When its bucket's history period began to run.
    """

    name: str
    version: int
    bucket: Bucket
    ended_at: float = inf
    dropped_at: float = inf
    mode: str = ""
    retain_until: float = 0.0
    legal_hold: bool = False

    def __str__(self) -> str:
        return f"version {format_version(self.version)} of {self.name}"

    @property
    def lifecycle_at(self) -> float:
        """When a lifecycle rule may take the version out of S3's list, unless it is locked."""
        return self.ended_at + min((rule.noncurrent_s for rule in self.bucket.lifecycle), default=inf)

    @property
    def purge_at(self) -> float:
        return self.dropped_at + (self.bucket.history_s or 0)

    @property
    def next_change_at(self) -> float:
        """When the balancer should next drop or purge the version on its own."""
        if self.dropped_at < inf:
            return self.purge_at
        return inf if self.legal_hold else max(self.lifecycle_at, self.retain_until)

    def is_retained(self, at: float, bypass_governance: bool) -> bool:
        return at < self.retain_until - _ROUNDING_S and not (bypass_governance and self.mode == GOVERNANCE)


class RetentionModel:
    def __init__(self, buckets: dict[str, Bucket]) -> None:
        self._buckets = buckets
        self.versions: dict[tuple[str, int], ModelVersion] = {}
        """The current and kept versions of the pages in buckets with history."""

    def decided(
        self, decision: Decision, call: ClientCall | None, before: dict[str, int], after: dict[str, int],
        timing: Timing,
    ) -> None:  # fmt: skip
        """Follow a durable catalog change, and raise BrokenInvariant if it gives up a version too early.

        Args:
            call: The call that asked for the change. None for the balancer's own, and for batched puts.
            before: The current version of each page before the change. Likewise `after`.
        """
        changes = dict(decision.page_changes())
        if call is not None:
            self._take_steps(call, after, timing)
        for name in dict.fromkeys([*before, *after]):
            bucket = bucket_of(self._buckets, name)
            if bucket is None or before.get(name) == after.get(name):
                continue
            if name in after:
                self._make_current(name, after[name], bucket, call, timing)
            if ended := self.versions.get((name, before.get(name, 0))):
                ended.ended_at = timing.counted_from
                if not bucket.versioning:
                    ended.dropped_at = timing.counted_from
                if name not in changes or changes[name].kept != ended.version:
                    self._forget(ended, timing)
        for name, change in changes.items():
            self._follow_balancer(name, change, timing)

    def rebuilt(self, current: dict[str, int], at: float) -> None:
        """Accept what a rebuild loses: the versions' times and locks, and which versions were current."""
        for key, old in self.versions.items():
            new = self.versions[key] = ModelVersion(old.name, old.version, old.bucket)
            if current.get(old.name) != old.version:
                new.ended_at, new.dropped_at = at, inf if old.bucket.versioning else at
            if old.bucket.object_lock is not None:
                new.mode, new.retain_until = GOVERNANCE, at + old.bucket.object_lock.retain_s

    def _take_steps(self, call: ClientCall, after: dict[str, int], timing: Timing) -> None:
        for step in call.steps:
            version = self.versions.get((step.name, step.version))
            if step.action is Action.RESTORE:
                text = f"a restore of {step.name} was committed, but another version is current"
                require(after.get(step.name) == step.version, "acknowledged", text)
            elif version is None:
                continue  # a delete marker, or a version that is already gone
            elif step.action is Action.RELIST:
                version.dropped_at = inf
            elif step.action is Action.HOLD:
                version.legal_hold = step.lock.legal_hold
            elif step.action is Action.RETAIN:
                self._retain(version, step.lock, timing.at, call.bypass_governance)
            elif step.action is Action.PURGE:
                if version.dropped_at == inf:
                    self._drop(version, timing, call.bypass_governance)
                del self.versions[step.name, step.version]
            elif step.action is Action.DELETE and version.dropped_at == inf:
                self._drop(version, timing, call.bypass_governance)

    def _make_current(
        self, name: str, number: int, bucket: Bucket, call: ClientCall | None, timing: Timing
    ) -> None:
        if version := self.versions.get((name, number)):
            version.ended_at = version.dropped_at = inf
            return
        lock = (call and call.lock) or ObjectLock()
        version = self.versions[name, number] = ModelVersion(
            name, number, bucket, mode=lock.mode, retain_until=lock.retain_until, legal_hold=lock.legal_hold
        )
        if bucket.object_lock is not None and not lock.mode:
            version.mode = bucket.object_lock.mode
            version.retain_until = timing.counted_from + bucket.object_lock.retain_s

    def _follow_balancer(self, name: str, change: PageChange, timing: Timing) -> None:
        """Check the versions that a change drops or purges although no client asked for that."""
        dropped = [revision.version for revision in change.revisions if not revision.is_listed]
        for number in [*dropped, *change.purged]:
            version = self.versions.get((name, number))
            if version is not None and version.dropped_at == inf:
                self._drop(version, timing, bypass_governance=False)
                self._check_due(version, version.lifecycle_at, timing.at, "deleted by a lifecycle rule")
            if version is not None and number in change.purged:
                self._forget(version, timing)

    def _retain(self, version: ModelVersion, lock: ObjectLock, at: float, bypass_governance: bool) -> None:
        is_weaker = lock.mode != version.mode or lock.retain_until < version.retain_until - _ROUNDING_S
        is_allowed = not (is_weaker and version.is_retained(at, bypass_governance))
        require(is_allowed, "locked", f"the {version.mode} retention of {version} was weakened")
        version.mode, version.retain_until = lock.mode, lock.retain_until

    def _drop(self, version: ModelVersion, timing: Timing, bypass_governance: bool) -> None:
        require(not version.legal_hold, "locked", f"{version} was deleted despite its legal hold")
        text = f"{version} was deleted {version.retain_until - timing.at:,.1f} s before its retention ends"
        require(not version.is_retained(timing.at, bypass_governance), "locked", text)
        version.dropped_at = timing.counted_from

    def _forget(self, version: ModelVersion, timing: Timing) -> None:
        self._check_due(version, version.purge_at, timing.at, "purged")
        del self.versions[version.name, version.version]

    def _check_due(self, version: ModelVersion, due_at: float, at: float, what: str) -> None:
        require(due_at <= at + _ROUNDING_S, "kept", f"{version} was {what} {due_at - at:,.1f} s too early")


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
