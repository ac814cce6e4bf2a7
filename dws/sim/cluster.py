"""A simulated cluster: nodes, disks, a network and a clock, all determined by one seed.

The cluster keeps the ground truth independently of the state machines. A decision is one committed change to
the balancer's catalog of pages. `truths[n]` is the catalog state (page name → version) after n decisions, and
`contents` holds the bytes of each version.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable
from operator import itemgetter
from random import Random
from typing import Any, Final

from dws.balancer.core.events import Rebuilt
from dws.balancer.ha.log import CLUSTER, LOG, decode_entry, decode_log_identity, next_step
from dws.balancer.rebuild import Rebuild
from dws.catalog.tables import DamagedCatalog
from dws.protocol.names import format_version
from dws.sim.environment.buckets import buckets_for
from dws.sim.environment.disks import BIG_BYTES, CatalogDisk, PageDisk, SharedCatalogDisk
from dws.sim.environment.observer import BrokenInvariant, SimObserver
from dws.sim.environment.options import Options
from dws.sim.environment.shared_store import SharedStoreInMemory
from dws.sim.environment.topology import Topology
from dws.sim.environment.wall_clock import true_time
from dws.sim.processes.app_node import SimAppNode
from dws.sim.processes.balancer_node import SimBalancerNode
from dws.sim.processes.client_node import ClientNode, LeaseHolderNode, ProgramNode
from dws.sim.processes.nodes import Node
from dws.sim.processes.peer_node import PeerNode
from dws.sim.processes.server_node import ServerNode
from dws.sim.rules import require
from dws.stores.interface import Decision, Position
from patterns.sim.clock import Clock, Trace
from patterns.sim.network import DEFAULT_HWM, Network

#: The virtual clock starts above zero to catch code that assumes that time starts at 0.
BEGIN_S: Final = 100.0
#: The number of events between two full invariant checks.
CHECK_ALL_EVENTS: Final = 1_000
#: Periodic checks are skipped above this many servers, because they iterate over all servers and pages.
_CHECKED_SERVERS: Final = 10
#: One state machine runs its self-check every this many events, counted over all state machines.
_CHECKED_EVERY: Final = 5
_REMOTE_SHARE: Final = 0.5
#: The fastest randomly chosen network link is at most this many times faster than the slowest.
_LINK_SPEEDUP_MAX: Final = 10.0
_LOG_LINES: Final = 200
#: The delay before a process that exited on its own is restarted.
ENDED_S: Final = 0.5


def changed_pages(decision: Decision) -> dict[str, int]:
    """Return the new current version of each page that a catalog change puts, restores or removes (0)."""
    changed = {record.name: record.version for record in decision.puts} | dict.fromkeys(decision.removes, 0)
    return changed | {name: change.current for name, change in decision.page_changes() if change.restored_at}


def apply_change(truth: dict[str, int], decision: Decision) -> dict[str, int]:
    """Update the current version of each page in `truth` with a catalog change, and return `truth`."""
    for name, version in changed_pages(decision).items():
        if version:
            truth[name] = version
        else:
            truth.pop(name, None)
    return truth


class Cluster:
    """A simulated cluster. Nothing runs before `start`. An observer can watch the run but not affect it."""

    def __init__(self, seed: int, options: Options, observer: SimObserver | None = None) -> None:
        self.seed = seed
        self.options = options
        self.config = options.config
        # Separate random streams, so that changing the workload does not change the faults.
        self.rng_nodes, self.rng_disks, self.rng_work, self.rng_faults, rng_network = (
            Random(f"{what} {seed}") for what in ("nodes", "disks", "work", "faults", "network")
        )
        self.clock = Clock(BEGIN_S)
        self.clock.after_event = self._after_event
        self.trace = self.clock.trace = Trace()
        self.network = Network(self.clock, rng_network, options.delay_s)
        self.observer = observer or SimObserver()
        self.narrate: Callable[[str], None] | None = None
        """An optional callback that receives every human-readable log line."""
        self.log: deque[str] = deque(maxlen=_LOG_LINES)
        """The most recent log lines."""
        self.fsync_longest_s = options.fsync_s
        self.hwm = options.hwm
        self.quota_bytes = BIG_BYTES
        self.catalog: CatalogDisk = CatalogDisk(self.rng_disks, lambda: self.clock.now)
        """The durable list of pages and versions. With several balancers, it follows their log in etcd."""
        self.last_rebuild: Rebuilt | None = None
        self.truths: list[dict[str, int]] = [{}]
        self.kept_states: list[frozenset[tuple[str, int]]] = [frozenset()]
        """With history, the (page, version) pairs that are kept but not current in each state of `truths`."""
        self.buckets = buckets_for(seed, true_time(BEGIN_S)) if options.history else {}
        self.has_wall_clock = options.history
        self.contents: dict[tuple[str, int], bytes] = {}
        self.remembers = True
        """If True, every past state of the page catalog is kept for checks. Large runs keep only the last."""
        self.known = 0
        """The number of the newest page catalog state (in `truths`) that the balancer knows is on disk."""
        self._known_history: list[tuple[float, int]] = [(0.0, 0)]
        """A (time, catalog state number) pair for each time the balancer learned that a state is on disk."""
        self.revealed = 0
        """The index in `truths` of the newest catalog state that clients may have seen. This can lag behind
        `known`: a restarted balancer withholds newer state while gateways may still serve cached pages."""
        self._number_of_first = 0
        self.shared: SharedStoreInMemory | None = None
        self.balancers: list[SimBalancerNode] = (
            [SimBalancerNode(self)] if options.balancers == 1 else self._ha_balancers(options.balancers)
        )
        self.topology = Topology(seed, options)
        self.disks: list[PageDisk] = []
        """The disks of all servers, including the disks that were lost."""
        self.servers = [ServerNode(self, n, self._new_disk()) for n in range(1, options.servers + 1)]
        self.program = ProgramNode(self, "client-1", self.topology.first_place(1))
        """The first client: the only one that random crashes and pauses hit. Several callers may share it."""
        self.clients: list[ClientNode] = [self.program]
        self.clients += [
            ClientNode(self, f"client-{number}", place=self.topology.first_place(number))
            for number in range(2, options.clients + 1)
        ]
        if options.clients > 1:
            # Only the last client allows stale reads: the first must read current pages at the end.
            self.clients[-1].max_stale_s = options.max_stale_s
        self.apps = [SimAppNode(self, number) for number in range(1, options.apps + 1)]
        self.gateways = [LeaseHolderNode(self, f"holder-{n}") for n in range(1, options.holders + 1)]
        self._randomize_links()
        self._failing: set[Node] = set()
        self._check_all_at = CHECK_ALL_EVENTS
        self._is_touched = False
        self._handled = 0
        self._is_small = options.servers <= _CHECKED_SERVERS

    def _ha_balancers(self, count: int) -> list[SimBalancerNode]:
        """Create several balancers that share a log in a simulated etcd, each with its own simulated disk."""
        disks = [SharedCatalogDisk(self.rng_disks, lambda: self.clock.now) for _ in range(count + 1)]
        self.catalog = disks.pop()
        rng = Random(f"shared {self.seed}")
        self.shared = SharedStoreInMemory(self.network, rng, lambda: self.fsync_longest_s, self._written)
        return [PeerNode(self, f"balancer-{number}", disk) for number, disk in enumerate(disks, 1)]

    def _randomize_links(self) -> None:
        """Give about half of the hosts a random latency and bandwidth limit. The others have no limits."""
        rng, options = Random(f"places {self.seed}"), self.options
        for node in self.nodes:
            if rng.random() < _REMOTE_SHARE:
                node.host.away_s = options.far_s * rng.random()
                node.host.bytes_s = options.line_bytes_s * _LINK_SPEEDUP_MAX ** rng.random()

    @property
    def balancer(self) -> SimBalancerNode:
        """The leading balancer, or the first balancer if there is no leader."""
        if len(self.balancers) == 1:
            return self.balancers[0]
        return next((each for each in self.balancers if each.leads), self.balancers[0])

    @property
    def nodes(self) -> list[Node]:
        return [*self.balancers, *self.servers, *self.clients, *self.apps, *self.gateways]

    @property
    def now(self) -> float:
        return self.clock.now

    @property
    def elapsed_s(self) -> float:
        return self.clock.now - BEGIN_S

    @property
    def truth(self) -> dict[str, int]:
        """The pages that the simulated cluster has durably committed, as page name → version."""
        return self.truths[-1]

    @property
    def kept(self) -> frozenset[tuple[str, int]]:
        """The (page, version) pairs that the durable catalog keeps although they are not current."""
        return self.kept_states[-1]

    @property
    def stored(self) -> dict[str, tuple[str, int]]:
        """The (page, version) pairs of all current and kept versions, by a label for messages."""
        kept = {f"{key[0]} (kept version {format_version(key[1])})": key for key in sorted(self.kept)}
        return {name: (name, version) for name, version in self.truth.items()} | kept

    def is_stored(self, name: str, version: int) -> bool:
        """Return True if the version is current or kept."""
        return self.truth.get(name) == version or (name, version) in self.kept

    def good_copies(self, key: tuple[str, int], without: ServerNode | None = None) -> int:
        """Return the number of uncorrupted replicas of a (page, version), except on the server `without`."""
        disks = (server.disk for server in self.servers if server is not without)
        return sum(key in disk.held and key not in disk.rotten for disk in disks)

    def start(self) -> None:
        for node in self.nodes:
            node.start()

    def run(self, seconds: float, until: Callable[[], bool] | None = None) -> bool:
        """Advance virtual time by `seconds`. Stop early and return True as soon as `until()` is true."""
        end = self.clock.now + seconds
        while True:
            try:
                return self.clock.run(end, until)
            except DamagedCatalog as error:
                if not self.damage_found(str(error)):
                    raise

    def damage_found(self, why: str) -> bool:
        """Restart the balancer whose catalog is damaged on a repaired one. Return False if there is none."""
        node = next((it for it in self.balancers if it.is_damaged), None)
        if node is not None:
            self.process_ended(node, why)
            node.repair_catalog()
        return node is not None

    def at(self, delay_s: float, action: Callable[..., None], *args: Any) -> None:
        """Schedule an action after a virtual delay. It runs even if nodes crash in the meantime."""
        self.clock.after(delay_s, action, *args)

    def widen_queues(self) -> None:
        """Raise the high-water mark of all current and future sockets to at least the production default."""
        self.hwm = max(self.hwm, DEFAULT_HWM)
        for node in self.nodes:
            for socket in node.host.sockets:
                socket.hwm = max(socket.hwm, self.hwm)

    def slowest_read_s(self) -> float:
        """Return the time that the slowest link needs to transfer the largest version of every page."""
        largest: dict[str, int] = {}
        for (name, _), data in self.contents.items():
            largest[name] = max(len(data), largest.get(name, 0))
        return sum(largest.values()) / self.options.line_bytes_s

    def _new_disk(self) -> PageDisk:
        self.disks.append(PageDisk(self.rng_disks, self.quota_bytes, self.options.log_max))
        return self.disks[-1]

    def touched(self, machine: Any) -> None:
        """Note that a state machine handled an event, and occasionally run its self-check.

        The check does not run every time, because the balancer's check iterates over all servers.
        """
        self.acted()
        self._handled += 1
        if self._is_small and self._handled % _CHECKED_EVERY == 0 and not isinstance(machine, Rebuild):
            self.checked(machine.check)

    def acted(self) -> None:
        """Note that a node's state may have changed, so that invariants are checked after this event."""
        self._is_touched = True

    def checked(self, check: Callable[[], None]) -> None:
        try:
            check()
        except AssertionError as error:
            raise BrokenInvariant("machine", f"a state machine's self-check failed: {error}") from error

    def _after_event(self) -> None:
        if not self._is_touched:
            return  # no state machine or disk changed, so no invariant can have been broken
        self._is_touched = False
        self.observer.check()
        if self.clock.executed >= self._check_all_at and self._is_small:
            self._check_all_at = self.clock.executed + CHECK_ALL_EVENTS
            self.check_all()

    def check_all(self) -> None:
        self.observer.check_all()
        for node in self.balancers:
            if node.up:
                self.checked(node.check)

    def note(self, source: str, level: str, text: str) -> None:
        line = f"{self.clock.now:9.3f} #{self.clock.executed:<6} {source:<10} {level and level + ': '}{text}"
        self.log.append(line)
        if self.narrate is not None:
            self.narrate(line)

    def note_decision(self, decision: Decision, what: str) -> None:
        names = [f"{record.name} {format_version(record.version)}" for record in decision.puts]
        names += [f"{name} removed" for name in decision.removes]
        for name, change in decision.page_changes():
            names += [f"{name} {format_version(change.current)} restored"] if change.restored_at else []
            names += [f"{name} {format_version(version)} purged" for version in change.purged]
            dropped = [each.version for each in change.revisions if not each.is_listed]
            names += [f"{name} {format_version(version)} dropped" for version in dropped]
        names += [f"server {decision.server.name}"] if decision.server else []
        self.note(self.balancer.name, "", f"decision {decision.number} {what}: {', '.join(names)}")

    def decided(self, decisions: list[Decision]) -> None:
        """Record that these page catalog changes are on disk. Later checks compare the nodes with them."""
        for decision in decisions:
            self.note_decision(decision, "is durable")
            self.observer.decided([decision])
            truth = dict(self.truths[-1]) if self.remembers else self.truths.pop()
            self.truths.append(apply_change(truth, decision))
            if self.options.history:
                self.kept_states.append(self._kept_after(decision))

    def _kept_after(self, decision: Decision) -> frozenset[tuple[str, int]]:
        kept = self.kept
        for name, change in decision.page_changes():
            kept |= {(name, change.kept)} if change.kept else set()
            kept -= {(name, version) for version in (change.current, *change.purged)}
        return kept

    def _written(self, key: str, value: bytes) -> None:
        """Record the page changes in a write to the simulated etcd, if it adds to the balancers' shared log.
        """
        catalog = self.catalog
        assert isinstance(catalog, SharedCatalogDisk)
        if key == CLUSTER and decode_log_identity(value).log != catalog.position.log:
            catalog.position = Position(decode_log_identity(value).log)
        elif key.startswith(LOG[0]):
            entry = decode_entry(value)
            catalog.write_steps([next_step(catalog.position, entry, value)])
            catalog.sync()
            self.decided(entry.decisions)

    def opened(self) -> None:
        """Record that the simulated balancer has loaded its catalog from disk, so it serves all commits so
        far."""
        self._set_known(len(self.truths) - 1)
        self._number_of_first = self.catalog.decision - self.known

    def knows(self, number: int) -> None:
        """Record that the simulated balancer has learned that its commits up to `number` are on disk."""
        self._set_known(number - self._number_of_first)

    def reveals(self) -> None:
        """Record the newest catalog state that the simulated balancer has exposed to clients in a reply.
        Reads that start later at a caching gateway must not return anything older."""
        self.revealed = max(self.revealed, self.known)

    def _set_known(self, index: int) -> None:
        self.known = index
        if self.options.max_stale_s:
            self._known_history.append((self.now, index))

    def known_at(self, at_s: float) -> int:
        """Return the index, in the catalog's history (`truths`), of the newest state that the simulated
        balancer knew to be durable at time `at_s`."""
        if at_s >= self.now:
            return self.known
        return self._known_history[bisect_right(self._known_history, at_s, key=itemgetter(0)) - 1][1]

    def server_at(self, jobs_endpoint: str) -> ServerNode | None:
        socket = self.network.bound.get(jobs_endpoint)
        if socket is None:
            return None
        return next((server for server in self.servers if server.host is socket.host), None)

    def fsync_s(self, node: Node) -> float:
        factor = node.disk.fsync_factor if isinstance(node, ServerNode) else 1.0
        return self.rng_disks.uniform(0.1, 1) * self.fsync_longest_s * factor

    def fails_to_sync(self, node: Node) -> None:
        self._failing.add(node)

    def sync_fails(self, node: Node) -> bool:
        """Return True, and terminate the node's process, if its pending fsync was marked to fail."""
        if node not in self._failing:
            return False
        self._failing.discard(node)
        self.process_ended(node, "an fsync failed")
        return True

    def kill(self, node: Node, away_s: float) -> None:
        """Kill a node, and start it again after a while."""
        node.crash()
        self.clock.after(away_s, self.revive, node)

    def revive(self, node: Node) -> None:
        if not node.up:
            node.start()
            self.note(node.name, "", "restarts")

    def process_ended(self, node: Node, why: str) -> None:
        """Simulate a process that exits on its own and is restarted by its supervisor."""
        self.note(node.name, "error", f"exits: {why}")
        self.kill(node, ENDED_S)

    def lose_disk(self, server: ServerNode, away_s: float) -> None:
        """Replace a server's disk with an empty one. The server restarts with a new identity and name."""
        server.crash()
        server.disk = self._new_disk()
        server.server_name += "-again"
        self.clock.after(away_s, self.revive, server)

    def refused(self, server: ServerNode, catalog: CatalogDisk) -> None:
        """Check that `server` refused to register with the balancer that ran on `catalog`, an old backup."""
        identity = server.disk.identity
        follows = (identity.start_epoch, identity.start_nonce) == (catalog.head.epoch, catalog.head.nonce)
        require(not follows, "wrong-catalog", f"{server.name} accepted a balancer with an outdated catalog")

    def rebuild(self) -> None:
        """Simulate the loss of the balancer's disk, and restart it to rebuild the catalog from the servers.
        """
        self.balancer.crash()
        self.note("fault", "", "the catalog is lost; the balancer starts with --rebuild")
        self.catalog = CatalogDisk(self.rng_disks, lambda: self.clock.now)
        self.balancer.rebuilds = True
        self.balancer.start()

    def rebuilt(self, effect: Rebuilt) -> None:
        """Save the page catalog that was rebuilt from the web servers, and restart the balancer on it."""
        self.balancer.crash()
        self.last_rebuild = effect
        self.catalog = CatalogDisk.rebuilt_from(effect, self.rng_disks, lambda: self.clock.now)
        self.truths.append({record.name: record.version for record in effect.records})
        self.balancer.rebuilds = False
        if self.options.history:
            kept = [(each.name, each.record.version) for each in effect.history if each.record is not None]
            self.kept_states.append(frozenset(kept))
        self.observer.rebuilt()
        self.balancer.start()
