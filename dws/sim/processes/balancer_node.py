"""A simulated balancer process: it runs the production state machine on a simulated network and disk."""

from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple

from dws.balancer.balancer import Balancer
from dws.balancer.core import events
from dws.balancer.rebuild import Rebuild
from dws.balancer.request_router import Forward, Machine, RequestRouter, SendReply
from dws.catalog.catalog import Catalog
from dws.catalog.consistency import check_catalog
from dws.catalog.tables import DamagedCatalog
from dws.errors import Full
from dws.protocol import messages
from dws.protocol.effects import Answer, Log
from dws.protocol.messages import Located, Outcome, encode
from dws.sim.environment.disks import CatalogDisk
from dws.sim.environment.saved_tables import DamagedRows, SavedTables
from dws.sim.environment.wall_clock import WallClock
from dws.sim.processes.nodes import (
    BALANCER_HOST,
    BEATS_PORT,
    CLIENTS_PORT,
    SERVERS_PORT,
    Calls,
    DiskWriter,
    Node,
    NodeEnvironment,
    SimService,
)
from dws.stores.interface import Decision
from patterns.address import Address
from patterns.jobs import HEADER_BYTES
from patterns.request_reply import NO_REALM
from patterns.sim.network import PUSH, SUB, Frames, Socket

_QUEUE_DECISIONS = 100_000
_BATCH_DECISIONS = 1_000
_BEATS_HWM = 10_000
_CHECK_S = 0.3


class _Link(NamedTuple):
    """The balancer's socket for sending jobs to one web server, together with that server's endpoints."""

    push: Socket
    pages_endpoint: str
    jobs_endpoint: str


class SimBalancerNode(Node):
    machine: Machine

    def __init__(self, world: NodeEnvironment, name: str = BALANCER_HOST) -> None:
        super().__init__(world, name)
        ports = CLIENTS_PORT, SERVERS_PORT, BEATS_PORT
        self.clients_endpoint, self.servers_endpoint, self._beats_endpoint = (
            Address(name, port).endpoint for port in ports
        )
        self.wall_clock = WallClock()
        self.saved_tables = SavedTables(Random(f"tables of {name} {world.seed}"))
        self.rebuilds = False
        """If True, the next start rebuilds the catalog from the web servers, as --rebuild does."""
        self._perform_by: dict[type[Any], Callable[[Any], None]] = {
            events.ClientAsked: self.handle,
            events.ServerAsked: self._heard,
            SendReply: self._do_reply,
            Forward: self._do_forward,
            Answer: lambda effect: self._do_reply(self.front.resolve(effect)),
            events.Push: self._do_push,
            events.Ask: self._do_ask,
            events.Persist: self._do_persist,
            events.CheckCatalog: lambda effect: self.host.after(_CHECK_S, self._check_catalog),
            events.HurryCheck: lambda effect: None,
            events.Connect: self._do_connect,
            events.Disconnect: lambda effect: self._unlink(effect.server),
            events.Rebuilt: self._do_rebuilt,
            Log: lambda effect: self.world.note(self.name, effect.level, effect.text),
        }

    @property
    def balancer(self) -> Balancer:
        """The production `Balancer` logic that this node runs. Unavailable while it rebuilds its catalog."""
        assert isinstance(self.machine, Balancer)
        return self.machine

    @property
    def leads(self) -> bool:
        """True if this node is running and is the cluster's leader."""
        return self.up and isinstance(self.machine, Balancer)

    @property
    def catalog_disk(self) -> CatalogDisk:
        return self.world.catalog

    @property
    def is_damaged(self) -> bool:
        """True until damage to the catalog is found. No invariant check may read that catalog meanwhile."""
        return isinstance(self.catalog_disk.rows, DamagedRows)

    def repair_catalog(self) -> None:
        """Put the snapshot of a damaged catalog back. The next start applies the decisions since."""
        disk = self.catalog_disk
        assert isinstance(disk.rows, DamagedRows)
        disk.rows = disk.rows.snapshot

    def _check_catalog(self) -> None:
        if self.is_damaged:
            raise DamagedCatalog("the catalog has failed a full check")
        self.handle(events.CatalogChecked())

    def begin(self) -> None:
        world = self.world
        store = world.catalog
        self.wall_clock.restart()
        rng = Random(world.rng_nodes.getrandbits(63))
        if self.rebuilds:
            cluster = NO_REALM
            new_cluster = rng.randbytes(16)
            self.saved_tables.close()
            self.machine = Rebuild(store.epoch, store.servers, world.config, new_cluster, self.now)
        else:
            head = store.open()
            cluster = head.cluster
            world.opened()
            catalog = self.load_catalog(store)
            self.machine = Balancer(
                head, catalog, store.outcome, store.knows_start, world.config, rng, self.now
            )
        self.open_sockets(cluster)
        classes = {"decisions": (1, _QUEUE_DECISIONS)}
        self.writer: DiskWriter[Decision, None] = DiskWriter(
            self, classes, _BATCH_DECISIONS, self._write, self._sync, self._persisted
        )

    def load_catalog(self, disk: CatalogDisk) -> Catalog:
        catalog = self.saved_tables.open(disk, self.now)
        if damage := self.saved_tables.damage(catalog, self.now):
            self.world.note(self.name, "", f"starts on saved locations that are {damage}")
        return catalog

    def open_sockets(self, cluster: bytes) -> None:
        self._cluster = cluster
        self._links: dict[int, _Link] = {}
        self.services = (
            SimService(self, self.clients_endpoint, self._on_client_request, cluster),
            SimService(self, self.servers_endpoint, self._on_server_request, cluster),
        )
        table = Random(f"{self.name} {self.host.life}").getrandbits(62) + 1
        self.front = RequestRouter(
            self.machine, [service.replier for service in self.services], table, self.now
        )
        self.front.endpoint = self.clients_endpoint
        self.calls = Calls(self, self._answered, cluster)
        self._beats = Socket(self.host, SUB, _BEATS_HWM)
        self._beats.on_message = self._on_heartbeat
        self._beats.bind(self._beats_endpoint)

    def join(self, cluster: bytes) -> None:
        """Set the simulated balancer's cluster id. It sends the id in messages and requires it in requests.
        """
        self._cluster = self.calls.requester.realm = cluster
        for service in self.services:
            service.replier.realm = cluster

    def ended(self) -> None:
        self.world.decided(self.world.catalog.crash())

    def wake_at(self) -> float:
        return min(self.machine.wake_at(), self.calls.wake_at())

    def woken(self) -> None:
        for asked in self.calls.expire(self.now):
            self._answered(asked, None)
        if self.now >= self.machine.wake_at():
            for step in self.front.poll(self.now):
                self._perform_by[type(step)](step)
            wall = self.wall_clock.read(self.now) if self.world.has_wall_clock else 0.0
            self.handle(events.Tick(wall, self.front.may_be_deposed()))
            self.saved_tables.poll()

    def handle(self, event: Any) -> None:
        perform = self._perform_by
        durable = self._last_durable_decision()
        effects = self.machine.handle(event, self.now)
        if self._last_durable_decision() != durable and self.leads:
            self.world.knows(self._last_durable_decision())
        for effect in effects:
            perform[type(effect)](effect)
        if not self.is_damaged:
            self.world.touched(self.machine)

    def _last_durable_decision(self) -> int:
        return self.machine.decisions.durable if isinstance(self.machine, Balancer) else 0

    def check(self) -> None:
        """Run the state machines' self-checks, and assert that no malformed message was received."""
        malformed = [name for name in self.machine.counters if name.startswith("malformed")]
        assert not malformed, f"{self.name} has counted {malformed}"
        if not isinstance(self.machine, Rebuild) and not self.is_damaged:
            self.machine.check()
            check_catalog(self.machine.catalog)

    def _on_client_request(self, peer: int, frame: bytes, body: memoryview, data: Any) -> None:
        if step := self.front.client_asked(peer, frame, body, "", self.now):
            self._perform_by[type(step)](step)

    def _on_server_request(self, peer: int, frame: bytes, body: memoryview, data: Any) -> None:
        if step := self.front.server_asked(peer, frame, body, self.now):
            self._perform_by[type(step)](step)

    def _heard(self, event: events.ServerAsked) -> None:
        self.world.observer.heard(event.message)
        self.handle(event)

    def _on_heartbeat(self, peer: int, frames: Frames) -> None:
        if event := self.front.beaten(frames[0], self.now):
            self.handle(event)
            self.arm()

    def _answered(self, asked: Any, body: memoryview | None, data: object = None) -> None:
        owner, tag = asked
        if owner is self.front:
            self._do_reply(self.front.relayed(tag, body))
        elif owner is self.machine:
            self.handle(events.Unanswered(tag) if body is None else self.front.answered(tag, body))

    def _persisted(self, decision: Decision, result: None) -> None:
        self.handle(events.Persisted(decision.number))

    def _linked(self, server: int, came_up: bool) -> None:
        self.handle(events.LinkUp(server) if came_up else events.LinkDown(server))
        self.arm()

    def _do_reply(self, effect: SendReply) -> None:
        if isinstance(effect.message, Located | Outcome):
            self.world.reveals()
        self.world.observer.told(f"peer {effect.peer}", effect.message)
        self.services[effect.port].send(effect.peer, effect.frame, effect.data)

    def _do_forward(self, effect: Forward) -> None:
        leader = effect.passed.leader.replace(f":{CLIENTS_PORT}", f":{SERVERS_PORT}")
        self.calls.call(leader, effect.body, (self.front, effect), self.now + effect.passed.within_s)

    def _do_push(self, effect: events.Push) -> None:
        link = self._links.get(effect.server)
        if link is None:
            return
        server = self.world.server_at(link.jobs_endpoint)
        if server is not None:
            self.world.observer.ordered(self, server, messages.decode_job(effect.frame[HEADER_BYTES:]))
        link.push.send((effect.frame,))

    def _do_ask(self, effect: events.Ask) -> None:
        link = self._links.get(effect.server)
        endpoint = "" if link is None else link.pages_endpoint
        tag = self.machine, effect.tag
        self.calls.call(endpoint, encode(effect.message), tag, self.now + effect.timeout_s)

    def _do_persist(self, effect: events.Persist) -> None:
        decision = effect.decision
        if self.leads:
            self.world.observer.handed(decision)
        self.world.note_decision(decision, "is submitted to the disk writer")
        self.persist(decision)

    def persist(self, decision: Decision) -> None:
        assert self.writer.submit("decisions", decision, 1), "the decision queue must never be full"

    def _do_connect(self, effect: events.Connect) -> None:
        self._unlink(effect.server)
        self.calls.link(effect.pages_endpoint)
        push = Socket(self.host, PUSH, self.world.hwm)
        push.on_link = lambda came_up: self._linked(effect.server, came_up)
        self._links[effect.server] = _Link(push, effect.pages_endpoint, effect.jobs_endpoint)
        push.connect(effect.jobs_endpoint)

    def _do_rebuilt(self, effect: events.Rebuilt) -> None:
        self.host.after(0.0, self.world.rebuilt, effect)

    def _unlink(self, number: int) -> None:
        link = self._links.pop(number, None)
        if link is not None:
            link.push.close()
            self.calls.drop(link.pages_endpoint)

    def _write(self, decisions: list[Decision]) -> None:
        try:
            self.world.catalog.write(decisions, self.world.catalog.epoch)
        except Full as error:
            # As in production, an exception in the writer terminates the process.
            self.host.after(0.0, self.world.process_ended, self, str(error))

    def _sync(self, decisions: list[Decision]) -> list[None]:
        self.world.catalog.sync()
        self.world.decided(decisions)
        return [None] * len(decisions)
