"""A simulated high-availability balancer, which connects the production state machines to etcd and a disk."""

from collections.abc import Callable
from random import Random
from typing import Any, Final

from dws.balancer.balancer import Balancer
from dws.balancer.catalog_feed import POLL_S
from dws.balancer.core.events import (
    ApplyEntries,
    Compact,
    DecisionsApplied,
    EndRun,
    Lead,
    Persisted,
    Transact,
)
from dws.balancer.ha.election import FOLLOWING, LEADING, LeaderElection, LogSettings
from dws.balancer.ha.log import FollowerStatus
from dws.balancer.ha.standby import Standby
from dws.errors import Full
from dws.protocol.effects import Effects, Log
from dws.sim.environment.disks import SharedCatalogDisk
from dws.sim.processes.balancer_node import SimBalancerNode
from dws.sim.processes.nodes import DiskWriter, NodeEnvironment
from dws.stores.interface import Decision, LogStep
from dws.stores.shared_log import Transacted
from patterns.request_reply import NO_REALM

#: These limits are so low that the shared log is trimmed, and balancers fall behind it, within a few seconds.
PACE: Final = LogSettings(
    kept_least=2, kept_bytes=4_000, trim_every_s=0.7, found_after_s=0.1, quiet_after_s=2.0
)
_RESTART_S: Final = 0.3


class PeerNode(SimBalancerNode):
    def __init__(self, world: NodeEnvironment, name: str, disk: SharedCatalogDisk) -> None:
        super().__init__(world, name)
        self.disk = disk
        self.is_last = False
        """If True, this balancer reserves the log after its next start, in order to leave etcd."""
        self._perform_log: dict[type[Any], Callable[[Any], None]] = {
            Transact: self._do_transact,
            Compact: lambda effect: None,
            ApplyEntries: self._do_apply_entries,
            Lead: lambda effect: self._lead(),
            EndRun: self._do_leave,
            Log: lambda effect: world.note(self.name, effect.level, effect.text),
        }

    @property
    def leads(self) -> bool:
        """True if this balancer became the leader and no other balancer has taken over since."""
        return self.up and isinstance(self.machine, Balancer) and self.epoch == self.world.catalog.epoch

    @property
    def catalog_disk(self) -> SharedCatalogDisk:
        return self.disk

    def repair_catalog(self) -> None:
        """Start without a catalog, unless other faults have left no balancer from which to copy one."""
        if any(it is not self and isinstance(it, PeerNode) and it.has_all for it in self.world.balancers):
            self.disk.take(SharedCatalogDisk(self.disk.rng))
        else:
            super().repair_catalog()

    def begin(self) -> None:
        world, disk = self.world, self.disk
        head = disk.head
        self.epoch = 0
        self.machine = Standby(head, self.load_catalog(disk), world.config, self.now)
        self.open_sockets(head.cluster or NO_REALM)
        rng = Random(world.rng_nodes.getrandbits(63))
        me = FollowerStatus(rng.randbytes(16), self.name, self.clients_endpoint, disk.position.number)
        self.election = LeaderElection(
            me, disk.position, head.cluster, head.epoch, not head.epoch, rng, self.now, PACE, self.is_last
        )
        self.election.comparison = self.machine.comparison
        self.front.log_refusal = lambda: self.election.refusal(self.now)
        self.front.peers = self.election.endpoints
        self.front.grant = lambda lease_s: self.election.grant(lease_s, self.now)
        self.entries: DiskWriter[list[LogStep], None] = DiskWriter(
            self, {"steps": (1, 100_000)}, 1, self._write_steps, self._sync_steps, self._on_entries_applied
        )
        self.host.after(rng.random() * POLL_S, self._poll_leader)

    @property
    def serves(self) -> bool:
        return self.up and self.election.refusal(self.now) is None

    def _poll_leader(self) -> None:
        """Imitate a standby's long polls of the leader, which are answered at a steady rate."""
        self.host.after(POLL_S, self._poll_leader)
        refusal = self.election.refusal(self.now)
        for leader in self.world.balancers:
            if isinstance(leader, PeerNode) and refusal and refusal.leader == leader.clients_endpoint:
                self._send_to(leader, leader.answer_poll, self)

    def answer_poll(self, standby: "PeerNode") -> None:
        is_quiet = self.serves and self.election.follower_polled(standby.name, self.now)
        self._send_to(standby, standby.on_leader_reply, is_quiet, self.disk.head.decision)

    def on_leader_reply(self, is_quiet: bool, decision: int) -> None:
        self.election.leader_replied(is_quiet, self.now)
        if decision > self.disk.head.decision:
            self.election.hurry(self.now)
        self.arm()

    def _send_to(self, other: "PeerNode", receive: Callable[..., None], *args: object) -> None:
        network = self.world.network
        if other.up and not network.is_cut(self.host, other.host):
            other.host.after(network.draw_delay_s(), receive, *args)

    def ended(self) -> None:
        self.disk.crash()

    def wake_at(self) -> float:
        return min(super().wake_at(), self.election.wake_at())

    def woken(self) -> None:
        super().woken()
        if self.now >= self.election.wake_at():
            machine = self.machine
            assert isinstance(machine, Balancer | Standby)
            self.election.hears = machine.hears(self.now)
            self.election.is_preparing = isinstance(machine, Standby) and machine.is_preparing(self.now)
            self.perform_log(self.election.poll(self.now))

    def perform_log(self, effects: Effects) -> None:
        for effect in effects:
            self._perform_log[type(effect)](effect)
        self.world.acted()
        self.world.checked(self.election.check)

    def _do_transact(self, effect: Transact) -> None:
        def on_reply(answer: Transacted | None, is_refused: bool) -> None:
            if answer is None:
                text = "no room" if is_refused else "no answer"
                effects = self.election.unanswered(effect.tag, text, is_refused, self.now)
            else:
                effects = self.election.answered(effect.tag, answer, self.now)
            self.perform_log(effects)
            self.arm()

        assert self.world.shared is not None
        self.world.shared.ask(self.host, effect, on_reply)

    def persist(self, decision: Decision) -> None:
        self.perform_log(self.election.append(decision, self.now))

    def _do_apply_entries(self, effect: ApplyEntries) -> None:
        assert self.entries.submit("steps", effect.steps, 1), "the log entry queue must never be full"
        durable = self.election.acknowledge(effect.steps)
        self.disk.coming(durable)
        self._report_persisted(durable)

    def _report_persisted(self, steps: list[LogStep]) -> None:
        for step in steps:
            for decision in step.entry.decisions:
                self.handle(Persisted(decision.number))

    def _write_steps(self, jobs: list[list[LogStep]]) -> None:
        try:
            self.disk.write_steps([step for steps in jobs for step in steps])
        except Full as error:
            self.host.after(0.0, self.world.process_ended, self, str(error))

    def _sync_steps(self, jobs: list[list[LogStep]]) -> list[None]:
        self.disk.sync()
        return [None] * len(jobs)

    def _on_entries_applied(self, steps: list[LogStep], result: None) -> None:
        if self._cluster != self.disk.head.cluster:
            self.join(self.disk.head.cluster)
        if self.election.state == FOLLOWING:
            self.handle(DecisionsApplied([decision for step in steps for decision in step.entry.decisions]))
        self.perform_log(self.election.entries_applied(steps, self.now))
        self._report_persisted(self.election.acknowledge(steps))

    def _lead(self) -> None:
        standby, world, disk = self.machine, self.world, self.disk
        assert isinstance(standby, Standby)
        rng = Random(world.rng_nodes.getrandbits(63))
        catalog, held = standby.catalog, standby.held()
        for number in list(self._links):
            self._unlink(number)
        self.epoch = disk.head.epoch
        self.wall_clock.restart()
        self.machine = Balancer(
            disk.head, catalog, disk.outcome, disk.knows_start, world.config, rng, self.now
        )
        self.election.comparison = self.machine.comparison
        self.front.take(self.machine)
        self.front.forget_balancer = lambda name: self.election.forget(name, self.now)
        world.note(self.name, "", f"becomes the leader in epoch {self.epoch}")
        if self.leads:
            world.opened()
            world.observer.started(self)
        for event in held:
            self.handle(event)

    def _do_leave(self, effect: EndRun) -> None:
        world = self.world
        assert not effect.error, effect.text
        world.note(self.name, "", f"restarts: {effect.text}")
        if effect.copy:
            self.host.after(0.0, self._begin_on_copy)
        else:
            self.host.after(0.0, world.kill, self, _RESTART_S)

    def _begin_on_copy(self) -> None:
        """Restart this simulated balancer, after copying the leader's catalog if a leader is available."""
        world, leader = self.world, self.world.balancer
        can_send = leader is not self and leader.up and not leader.host.paused
        if can_send and isinstance(leader, PeerNode) and not leader.is_damaged:
            self.disk.take(leader.disk)
        world.kill(self, _RESTART_S)

    @property
    def has_all(self) -> bool:
        """True if this balancer's disk includes every entry of the balancers' log in etcd."""
        log = self.world.catalog
        return isinstance(log, SharedCatalogDisk) and self.disk.position == log.position

    @property
    def is_settled(self) -> bool:
        """True if this balancer has applied the whole log in etcd, and knows whether it is the leader."""
        is_applied = self.has_all and not len(self.entries)
        return self.up and is_applied and (self.leads or self.election.state != LEADING)
