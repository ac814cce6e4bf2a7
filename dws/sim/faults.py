"""Injects faults into a simulated cluster at times chosen by the seed. `options.FAULTS` describes each fault.

The cluster only promises to survive the loss of all but one replica. Faults that destroy replicas are
therefore limited to one server: only one disk is corrupted, and only one is lost.
"""

from collections.abc import Callable
from random import Random
from typing import Final

from dws.catalog.layout import PAGES, position_of
from dws.sim.cluster import Cluster
from dws.sim.environment.disks import CatalogDisk, SharedCatalogDisk
from dws.sim.environment.observer import PUT, REMOVE, REVISE
from dws.sim.environment.options import (
    ABANDON,
    BREAK,
    CATALOG_FULL,
    CATALOG_ROT,
    CLOCK,
    CRASH,
    CUT,
    CUT_ONE_WAY,
    ETCD,
    FSYNC,
    FULL,
    LOSE_DISK,
    OLD_CATALOG,
    PAIR,
    PAUSE,
    READ_ERRORS,
    ROT,
    SLOW,
)
from dws.sim.environment.saved_tables import DamagedRows
from dws.sim.environment.shared_store import HOST
from dws.sim.environment.wall_clock import YEAR_S
from dws.sim.processes.balancer_node import SimBalancerNode
from dws.sim.processes.client_node import ClientNode
from dws.sim.processes.nodes import Node
from dws.sim.processes.peer_node import PeerNode
from dws.sim.processes.server_node import ServerNode
from dws.sim.workload import Workload

_DOWNTIME_S: Final = (0.01, 0.3, 1.5, 4.0)
_PAUSE_S: Final = (0.1, 1.0, 3.0, 8.0)
_CUT_S: Final = (0.2, 1.0, 4.0, 10.0)
_WRONG_CLOCK_S: Final = (0.3, 2.0, 6.0, 60.0)
_DISK_FAULT_S: Final = (0.5, 2.0, 5.0)
_READ_ERRORS_S: Final = (1.0, 12.0, 20.0)
#: The mean time between extra faults that target caching gateways, in addition to the faults for all nodes.
_GATEWAY_FAULT_S: Final = 3.0
_SLOW_FACTOR: Final = 50.0
_OLD_CATALOG_S: Final = 4.0
#: The interval between catalog backups. The old-catalog fault restores one of them.
_BACKUP_S: Final = 2.0
#: Only this page's records vanish, because a client would get NotFound for it until the damage is found.
_UNUSED_PAGE: Final = "/unused"


class Faults:
    def __init__(self, world: Cluster, workload: Workload) -> None:
        self._workload = workload
        self._world = world
        self._rng = world.rng_faults
        self._rng_holders = Random(f"troubles of holders {world.seed}")
        self.active = False
        self.counts: dict[str, int] = {}
        self.lost_disks = 0
        self.rotting: ServerNode | None = None
        self._has_pair = False
        self._backups: list[CatalogDisk] = []
        self._current_catalog: CatalogDisk | None = None
        self._by_name: dict[str, Callable[[], bool]] = {
            CRASH: self._crash,
            PAUSE: self._pause,
            ABANDON: self._abandon,
            BREAK: self._break,
            CUT: lambda: self._cut(both=True),
            CUT_ONE_WAY: lambda: self._cut(both=False),
            FULL: self._full,
            CATALOG_FULL: self._catalog_full,
            SLOW: self._slow,
            FSYNC: self._fsync,
            ROT: self._rot,
            READ_ERRORS: self._read_errors,
            LOSE_DISK: self._lose_disk,
            OLD_CATALOG: self._old_catalog,
            CATALOG_ROT: self._catalog_rot,
            ETCD: self._etcd,
            PAIR: self._pair,
            CLOCK: self._clock,
        }

    def begin(self) -> None:
        self._activate(True)
        self._next()
        if self._world.gateways and self._world.options.faults:
            self._next_trouble()
        if OLD_CATALOG in self._world.options.faults:
            self._back_up()
        if CATALOG_ROT in self._world.options.faults and _UNUSED_PAGE not in self._world.truth:
            self._workload.put_once(_UNUSED_PAGE)

    def stop(self) -> None:
        """Stop injecting faults, and undo the active network and disk faults."""
        self._activate(False)
        world = self._world
        world.network.heal_all()
        world.damage_found("the scrubber has found damage in the catalog")
        self._catalog_has_room()
        self._etcd_is_well()
        for node in world.nodes:
            node.host.resume()
        for server in world.servers:
            self._enough_room(server)
            server.disk.fsync_factor = 1.0
        if self._current_catalog is not None:
            self._put_right_back()

    @property
    def is_catalog_old(self) -> bool:
        return self._current_catalog is not None

    def _activate(self, active: bool) -> None:
        self.active = active
        if self._world.shared is not None:
            self._world.shared.is_unreliable = active

    def _next(self) -> None:
        options = self._world.options
        if self.active and options.faults:
            self._world.clock.after(self._rng.expovariate(1 / options.fault_s), self._strike)

    def _strike(self) -> None:
        if self.active:
            name = self._rng.choice(self._world.options.faults)
            if self._by_name[name]():
                self.counts[name] = self.counts.get(name, 0) + 1
            self._next()

    def _note(self, text: str) -> None:
        self._world.note("fault", "", text)

    def _node(self) -> Node:
        """Choose a random node for a fault. Web servers are chosen most often, as they are the most numerous.
        """
        world = self._world
        others = [*world.clients[:1], *world.apps, *world.gateways]
        return self._rng.choice([*world.balancers, *world.servers * 2, *others])

    def _crash(self) -> bool:
        node = self._node()
        if not node.up or (self.is_catalog_old and not isinstance(node, ServerNode)):
            return False
        away_s = self._rng.choice(_DOWNTIME_S)
        self._note(f"{node.name} is killed and restarts in {away_s:g} s")
        self._world.kill(node, away_s)
        return True

    def _pause(self) -> bool:
        node = self._node()
        if not node.up or node.host.paused:
            return False
        self._pause_for(node, self._rng.choice(_PAUSE_S))
        return True

    def _pause_for(self, node: Node, pause_s: float) -> None:
        self._note(f"{node.name} is paused for {pause_s:g} s")
        node.host.pause()
        self._world.at(pause_s, node.host.resume)

    def _abandon(self) -> bool:
        """Kill a client that has a write in progress. Return False if there is no such client."""
        open_calls, writes = self._workload.open, (PUT, REMOVE, REVISE)
        changing = [client for call, client in open_calls.items() if call.kind in writes and client.up]
        if not changing:
            return False
        client = self._rng.choice(changing)
        self._note(f"{client.name} is killed, but the messages it already sent still arrive")
        client.abandon()
        self._workload.crashed(client)
        self._world.at(self._rng.choice(_DOWNTIME_S), self._bury, client)
        return True

    def _bury(self, client: ClientNode) -> None:
        """Close the connections of a crashed client, and start a new client in its place."""
        if self.active:
            self._world.kill(client, self._rng.choice(_DOWNTIME_S))

    def _next_trouble(self) -> None:
        self._world.at(self._rng_holders.expovariate(1 / _GATEWAY_FAULT_S), self._trouble_holder)

    def _trouble_holder(self) -> None:
        """Partition or pause a caching gateway, for a time that may be shorter or longer than its cache
        lease."""
        if not self.active:
            return
        world, rng = self._world, self._rng_holders
        holder, for_s = rng.choice(world.gateways), rng.choice(_DOWNTIME_S)
        if rng.random() < 0.5:
            source, target = rng.sample([holder.name, world.balancer.name], 2)
            self._note(f"the network is blocked from {source} to {target} for {for_s:g} s")
            self._cut_for(source, target, for_s, both=False)
        elif holder.up and not holder.host.paused:
            self._pause_for(holder, for_s)
        self._next_trouble()

    def _break(self) -> bool:
        node = self._node()
        connections = [
            connection
            for connection in self._world.network.connections()
            if node.host in (connection.bound.host, connection.outgoing.socket.host)
        ]
        if not connections:
            return False
        some = self._rng.sample(connections, self._rng.choice([1, len(connections)]))
        self._note(f"{len(some)} connections of {node.name} are lost")
        for connection in some:
            connection.lose()
        return True

    def _cut(self, both: bool) -> bool:
        one, other = self._rng.sample(self._world.nodes, 2)
        if isinstance(one, ClientNode) and isinstance(other, ClientNode):
            return False
        cut_s = self._rng.choice(_CUT_S)
        self._note(f"the network is blocked {'between' if both else 'from'} {one.name} "
                   f"{'and' if both else 'to'} {other.name} for {cut_s:g} s")  # fmt: skip
        self._cut_for(one.name, other.name, cut_s, both=both)
        return True

    def _cut_for(self, source: str, target: str, cut_s: float, *, both: bool) -> None:
        self._world.network.cut(source, target)
        self._world.at(cut_s, self._world.network.heal, source, target)
        if both:
            self._cut_for(target, source, cut_s, both=False)

    def _pair(self) -> bool:
        """Partition two web servers from each other until the faults end. This happens at most once per run.
        """
        if self._has_pair:
            return False
        self._has_pair = True
        one, other = self._rng.sample(self._world.servers, 2)
        self._note(f"{one.name} and {other.name} can no longer reach each other")
        for pair in ((one.name, other.name), (other.name, one.name)):
            self._world.network.cut(*pair)
        return True

    def _full(self) -> bool:
        server = self._rng.choice(self._world.servers)
        server.disk.quota_bytes = server.disk.usage().bytes_stored + self._rng.choice([0, 1000, 1 << 20])
        duration_s = self._rng.choice(_DISK_FAULT_S)
        self._note(f"the disk of {server.name} is full for {duration_s:g} s")
        self._world.at(duration_s, self._enough_room, server)
        return True

    def _enough_room(self, server: ServerNode) -> None:
        server.disk.quota_bytes = self._world.quota_bytes

    def _catalog_full(self) -> bool:
        self._catalog().full = True
        duration_s = self._rng.choice(_DISK_FAULT_S)
        self._note(f"the balancer's disk is full for {duration_s:g} s")
        self._world.at(duration_s, self._catalog_has_room)
        return True

    def _catalog_has_room(self) -> None:
        self._world.catalog.full = False
        for node in self._world.balancers:
            if isinstance(node, PeerNode):
                node.disk.full = False

    def _catalog(self) -> CatalogDisk:
        """Return the simulated disk of a randomly chosen balancer."""
        node = self._rng.choice(self._world.balancers) if self._world.shared else self._world.balancer
        return node.catalog_disk

    def _etcd(self) -> bool:
        world = self._world
        if world.shared is None or world.shared.is_away or world.shared.items.is_full:
            return False
        kind, for_s = self._rng.choice(["cut", "cut", "away", "full"]), self._rng.choice(_CUT_S)
        if kind == "cut":
            # Prefer the leader.
            node = self._rng.choice([world.balancer, world.balancer, *world.balancers])
            self._note(f"{node.name} cannot reach etcd for {for_s:g} s")
            self._cut_for(node.name, HOST, for_s, both=True)
            return True
        self._note(f"etcd has no {'quorum' if kind == 'away' else 'free space'} for {for_s:g} s")
        world.shared.is_away, world.shared.items.is_full = kind == "away", kind == "full"
        self._world.at(for_s, self._etcd_is_well)
        return True

    def _etcd_is_well(self) -> None:
        if self._world.shared is not None:
            self._world.shared.is_away = self._world.shared.items.is_full = False

    def _clock(self) -> bool:
        """Set a balancer's clock to a wrong time, which lasts even beyond the end of the other faults."""
        world, rng = self._world, self._rng
        node = rng.choice([world.balancer, *world.balancers])
        if node.wall_clock.error_s:
            return False
        error_s, for_s = rng.choice([YEAR_S, YEAR_S, -YEAR_S]), rng.choice(_WRONG_CLOCK_S)
        direction = "ahead" if error_s > 0 else "behind"
        self._note(f"the clock of {node.name} is a year {direction} for {for_s:g} s")
        node.wall_clock.error_s = error_s
        self._world.at(for_s, self._correct_clock, node)
        # The balancer with the wrong clock then starts anew, or may take over as the leader.
        if rng.random() < 0.3 and world.balancer.up and not self.is_catalog_old:
            self._note(f"{world.balancer.name} is killed")
            world.kill(world.balancer, rng.choice(_DOWNTIME_S))
        return True

    def _correct_clock(self, node: SimBalancerNode) -> None:
        self._note(f"the clock of {node.name} is corrected")
        node.wall_clock.error_s = 0.0

    def _slow(self) -> bool:
        server = self._rng.choice(self._world.servers)
        server.disk.fsync_factor = _SLOW_FACTOR
        slow_s = self._rng.choice(_DISK_FAULT_S)
        self._note(f"the disk of {server.name} is slow for {slow_s:g} s")
        self._world.at(slow_s, self._fast, server)
        return True

    def _fast(self, server: ServerNode) -> None:
        server.disk.fsync_factor = 1.0

    def _fsync(self) -> bool:
        """Make the next fsync of a random node fail, which interrupts its commit."""
        node = self._rng.choice([*self._world.balancers, *self._world.servers])
        if not node.up or (self.is_catalog_old and isinstance(node, SimBalancerNode)):
            return False
        self._note(f"the next fsync of {node.name} fails")
        self._world.fails_to_sync(node)
        return True

    def _rot(self) -> bool:
        """Corrupt a page that also has a replica elsewhere. Corrupting the only replica would lose data."""
        world = self._world
        server = self.rotting = self.rotting or self._rng.choice(world.servers)
        candidates = [
            key
            for key, held in server.disk.held.items()
            if held.data
            and key not in server.disk.rotten
            and any(key in other.held for other in world.disks if other is not server.disk)
        ]
        if not candidates:
            return False
        name, version = self._rng.choice(candidates)
        self._note(f"{name} (version {version}) is corrupted on the disk of {server.name}")
        server.disk.rot(name, version)
        return True

    def _read_errors(self) -> bool:
        """Fail the reads of some or all pages. The errors may outlast the other faults."""
        world, rng = self._world, self._rng
        for_s, share = rng.choice(_READ_ERRORS_S), rng.choice([0.5, 1.0])
        for server in rng.sample(world.servers, rng.randint(1, len(world.servers))):
            self._note(f"reads fail on the disk of {server.name} for {for_s:g} s")
            pages = {key for key in server.disk.held if rng.random() < share}
            server.disk.unreadable |= pages
            world.at(for_s, server.disk.unreadable.difference_update, pages)
        return True

    def _catalog_rot(self) -> bool:
        """Damage one balancer's catalog, and restart that balancer so that no cache hides the damage."""
        world, rng = self._world, self._rng
        node = rng.choice([world.balancer, *world.balancers])
        rows = node.catalog_disk.rows
        if not rows.values or self.is_catalog_old or any(it.is_damaged for it in world.balancers):
            return False
        ends = PAGES + _UNUSED_PAGE.encode(), position_of(_UNUSED_PAGE, world.truth.get(_UNUSED_PAGE, 0))
        keys = sorted(rows.values)
        vanished = [key for key in keys if key.endswith(ends) and rng.random() < 0.5]
        self._note(f"{node.name} restarts with {'vanished records' if vanished else 'a damaged record'}")
        world.kill(node, rng.choice(_DOWNTIME_S))
        node.catalog_disk.rows = DamagedRows(rows, [] if vanished else [rng.choice(keys)], vanished)
        return True

    def _lose_disk(self) -> bool:
        if self.lost_disks or self.is_catalog_old:
            return False
        server = self._rng.choice(self._world.servers)
        self.lost_disks += 1
        self._note(f"{server.name} is killed and its disk is lost")
        self._world.lose_disk(server, self._rng.choice(_DOWNTIME_S))
        return True

    def _back_up(self) -> None:
        if self.active and not self.is_catalog_old and not self._world.balancer.is_damaged:
            self._backups.append(self._world.catalog.backup())
        if self.active:
            self._world.at(_BACKUP_S, self._back_up)

    def _old_catalog(self) -> bool:
        """Restart the balancer on a catalog backup that every web server can recognize as outdated.

        Clients are down meanwhile, because the balancer serves the old catalog until a server rejects it.
        """
        world = self._world
        if any(it.is_damaged for it in world.balancers):
            return False
        if world.shared is not None:
            return self._old_catalog_in_ha_mode()
        if self.is_catalog_old or not world.balancer.up:
            return False
        identities = [server.disk.identity for server in world.servers]
        old = [
            backup
            for backup in self._backups
            if all(
                identity.cluster
                and (
                    identity.decision > backup.decision
                    or not backup.knows_start(identity.start_epoch, identity.start_nonce)
                )
                for identity in identities
            )
        ]
        if not old:
            return False
        self._note("the balancer restarts on an outdated catalog backup")
        world.balancer.crash()
        for client in [*world.clients, *world.gateways]:
            world.kill(client, _OLD_CATALOG_S + 1)
        self._current_catalog = world.catalog
        self._install_catalog(self._rng.choice(old))
        world.balancer.start()
        self._world.at(_OLD_CATALOG_S, self._put_right_back)
        return True

    def _old_catalog_in_ha_mode(self) -> bool:
        """Restore an outdated catalog backup on one of several balancers.

        That balancer then replays the shared log or copies another balancer's catalog. The log may have been
        trimmed, so the fault is injected only if another balancer's disk is fully up to date.
        """
        node = self._rng.choice(self._world.balancers)
        old = self._rng.choice(self._backups) if self._backups else None
        if not isinstance(node, PeerNode) or not isinstance(old, SharedCatalogDisk):
            return False
        others = [each for each in self._world.balancers if isinstance(each, PeerNode) and each is not node]
        if not any(each.has_all for each in others):
            return False
        self._note(f"{node.name} restarts on an outdated catalog backup")
        node.crash()
        node.disk.take(old)
        self._world.kill(node, self._rng.choice(_DOWNTIME_S))
        return True

    def _put_right_back(self) -> None:
        if self._current_catalog is None:
            return
        world = self._world
        self._note("the balancer restarts on the current catalog")
        world.balancer.crash()
        for server in world.servers:
            world.refused(server, world.catalog)
        self._install_catalog(self._current_catalog)
        self._current_catalog = None
        world.balancer.start()

    def _install_catalog(self, catalog: CatalogDisk) -> None:
        """Replace the page catalog on the balancer's simulated disk. If the disk was full, it stays full."""
        catalog.full = self._world.catalog.full
        self._world.catalog = catalog
