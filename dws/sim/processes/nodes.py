"""Building blocks of simulated nodes: process lifecycle, timers, RPC clients and servers, and a disk writer.

They mirror the I/O layer of real nodes, and run the production protocol code on a simulated network.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from random import Random
from typing import Any, Final, Generic, Protocol, TypeVar

from dws.balancer.core.events import Rebuilt
from dws.protocol.config import Config
from dws.sim.environment.disks import CatalogDisk
from dws.sim.environment.observer import SimObserver
from dws.sim.environment.shared_store import SharedStoreInMemory
from dws.sim.environment.topology import Topology
from dws.stores.interface import Decision
from patterns.fair import FairQueue
from patterns.request_reply import HEADER_BYTES, NO_REALM, Replier, Requester, request_id_of
from patterns.sim.clock import Clock
from patterns.sim.network import DEALER, ROUTER, Frames, Host, Network, Socket, Unreachable

BALANCER_HOST: Final = "balancer"
CLIENTS_PORT, SERVERS_PORT, BEATS_PORT = 5600, 5601, 5602
"""The ports on which every simulated balancer listens."""

Job = TypeVar("Job")
Result = TypeVar("Result")


class NodeEnvironment(Protocol):
    """The part of the simulated cluster that a node may use. `Cluster` documents each member."""

    seed: int
    clock: Clock
    network: Network
    topology: Topology
    config: Config
    hwm: int
    has_wall_clock: bool
    rng_nodes: Random
    rng_disks: Random
    observer: SimObserver
    catalog: CatalogDisk
    shared: SharedStoreInMemory | None

    # Other nodes.
    @property
    def balancers(self) -> Sequence["Node"]: ...
    @property
    def balancer(self) -> "Node": ...
    def server_at(self, jobs_endpoint: str) -> "Node | None": ...

    # Invariant checks and logging.
    def touched(self, machine: Any) -> None: ...
    def acted(self) -> None: ...
    def checked(self, check: Callable[[], None]) -> None: ...
    def note(self, source: str, level: str, text: str) -> None: ...
    def note_decision(self, decision: Decision, what: str) -> None: ...

    # Tracking of the catalog state.
    def opened(self) -> None: ...
    def decided(self, decisions: list[Decision]) -> None: ...
    def knows(self, number: int) -> None: ...

    def reveals(self) -> None: ...
    def rebuilt(self, effect: Rebuilt) -> None: ...

    # Disks and process lifecycle.
    def fsync_s(self, node: "Node") -> float: ...
    def sync_fails(self, node: "Node") -> bool: ...
    def kill(self, node: "Node", away_s: float) -> None: ...
    def process_ended(self, node: "Node", why: str) -> None: ...


class Node:
    """A simulated process that `start` creates and `crash` kills. `name` is its host name and never changes.
    """

    def __init__(self, world: NodeEnvironment, name: str) -> None:
        self.world = world
        self.name = name
        self.host: Host = world.network.host(name)
        self.counters: Counter[str] = Counter()
        self._armed_at = inf

    @property
    def up(self) -> bool:
        return self.host.up

    @property
    def now(self) -> float:
        return self.world.clock.now

    def start(self) -> None:
        self.host.start()
        self._armed_at = inf
        self.begin()
        self.world.observer.started(self)
        self.arm()

    def crash(self) -> None:
        if self.host.up:
            self.host.crash()
            self.ended()
            self.world.observer.crashed(self)

    def begin(self) -> None:
        """Create the simulated node's protocol logic and sockets. Called each time its process starts."""
        raise NotImplementedError

    def ended(self) -> None:
        """Discard everything that was not durable. Called when the process crashes."""

    def wake_at(self) -> float:
        raise NotImplementedError

    def woken(self) -> None:
        """Do the node's timed work, such as timeouts and heartbeats. Called when its timer fires."""
        raise NotImplementedError

    def arm(self) -> None:
        """Schedule the node's timer for its next deadline. Call this whenever the deadline changes."""
        wake_at = self.wake_at()
        if wake_at < self._armed_at:
            self._armed_at = wake_at
            self.host.at(wake_at, self._wake, wake_at)

    def _wake(self, armed_at: float) -> None:
        # Ignore this timer if an earlier one has replaced it.
        if armed_at == self._armed_at:
            self._armed_at = inf
            self.woken()
            self.arm()


class Calls:
    """A simulated node's RPC client. It sends requests, and passes each reply to the `answered` callback."""

    def __init__(
        self,
        node: Node,
        answered: Callable[[Any, memoryview, Any], None],
        realm: bytes = NO_REALM,
        *,
        learn_realm: bool = False,
    ) -> None:
        self.requester: Requester[Any] = Requester(
            node.world.rng_nodes.getrandbits(62), realm, learn_realm=learn_realm
        )
        self._node = node
        self._answered = answered
        self._links: dict[str, Socket] = {}

    def call(
        self, endpoint: str, body: bytes, tag: Any, deadline: float, data: Any = None, asker: object = None
    ) -> None:
        request_id, frame = self.requester.request(body, tag, deadline)
        if not endpoint:
            return  # there is no endpoint, so let the request time out
        self._node.world.observer.request(self._node.name, endpoint, request_id, body, asker)
        frames = (frame,) if data is None else (frame, bytes(data))
        self.link(endpoint).send(frames)

    def link(self, endpoint: str) -> Socket:
        socket = self._links.get(endpoint)
        if socket is None:
            socket = Socket(self._node.host, DEALER, self._node.world.hwm)
            socket.on_message = self._received
            self._links[endpoint] = socket
            socket.connect(endpoint)
        return socket

    def unread(self, endpoint: str) -> int:
        """Return how many requests sent to `endpoint` the simulated network has not delivered yet."""
        return self._links[endpoint].unread if endpoint in self._links else 0

    def drop(self, endpoint: str) -> None:
        socket = self._links.pop(endpoint, None)
        if socket is not None:
            socket.close()

    def expire(self, now: float, hoped_until: Callable[[Any], float] | None = None) -> list[Any]:
        return [tag for _, tag in self.requester.expire(now, hoped_until)]

    def wake_at(self) -> float:
        wake_at = self.requester.wake_at()
        return inf if wake_at is None else wake_at

    def _received(self, peer: int, frames: Frames) -> None:
        received = self.requester.receive(frames[0])
        if received is not None:
            _, tag, body = received
            self._answered(tag, body, memoryview(frames[1]) if len(frames) > 1 else memoryview(b""))
            self._node.arm()


class SimService:
    """A node's RPC server: a ROUTER socket that calls `answer(peer, frame, body, data)` for each request."""

    def __init__(
        self,
        node: Node,
        endpoint: str,
        answer: Callable[[int, bytes, memoryview, Any], None],
        realm: bytes = NO_REALM,
    ) -> None:
        self.replier: Replier[int] = Replier(realm)
        self._node = node
        self._endpoint = endpoint
        self._answer = answer
        self._socket = Socket(node.host, ROUTER, node.world.hwm)
        self._socket.on_message = self._received
        self._socket.bind(endpoint)

    def reply(self, peer: int, request: bytes, body: bytes, data: bytes | None = None) -> None:
        self.send(peer, self.replier.reply(request, body), data)

    def send(self, peer: int, frame: bytes, data: bytes | None = None) -> None:
        request_id = request_id_of(frame)
        assert request_id is not None and len(frame) >= HEADER_BYTES
        self._node.world.observer.reply(self._node.name, self._endpoint, peer, request_id)
        with suppress(Unreachable):  # as in production, a reply to a peer that has gone is dropped
            self._socket.send((frame,) if data is None else (frame, data), peer)

    def _received(self, peer: int, frames: Frames) -> None:
        frame = frames[0]
        body = self.replier.receive(frame)
        if not self.replier.realm_matches(frame):
            return
        self._answer(peer, frame, body, memoryview(frames[1]) if len(frames) > 1 else memoryview(b""))
        self._node.arm()


@dataclass(eq=False)
class DiskWriter(Generic[Job, Result]):
    """A simulated writer thread that commits jobs in batches.

    `write` begins a commit, and `sync` completes it and returns one result per job. `done` is called with
    each job and its result shortly after the job is durable, so a crash can happen in between.
    """

    node: Node
    classes: dict[str, tuple[int, int]]
    batch: int
    write: Callable[[list[Job]], None]
    sync: Callable[[list[Job]], list[Result]]
    done: Callable[[Job, Result], None]

    def __post_init__(self) -> None:
        self._queue: FairQueue[Job] = FairQueue(self.classes)
        self._busy = False

    def __len__(self) -> int:
        return len(self._queue) + self._busy

    def submit(self, name: str, job: Job, cost: int) -> bool:
        """Queue a disk write for the next commit. Return False if the queue called `name` is full."""
        accepted = self._queue.offer(name, job, cost)
        if accepted and not self._busy:
            self._busy = True
            # Jobs submitted at the same virtual time share a commit.
            self.node.host.after(0.0, self._begin)
        return accepted

    def _begin(self) -> None:
        # Like a real thread, sometimes pick up only part of the queued jobs.
        budget = 1 if self.node.world.rng_disks.random() < 0.3 else self.batch
        jobs = self._queue.take(budget)
        self.write(jobs)
        self.node.host.after(self.node.world.fsync_s(self.node), self._synced, jobs)

    def _synced(self, jobs: list[Job]) -> None:
        if self.node.world.sync_fails(self.node):
            return
        results = self.sync(jobs)
        self.node.host.after(self.node.world.fsync_s(self.node) / 4, self._told, jobs, results)

    def _told(self, jobs: list[Job], results: list[Result]) -> None:
        for job, result in zip(jobs, results, strict=True):
            self.done(job, result)
        self._busy = len(self._queue) > 0
        if self._busy:
            self._begin()
        self.node.arm()
