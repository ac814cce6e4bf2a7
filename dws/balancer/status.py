"""Builds the replies to the read-only requests `stat`, `why` and `status`."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import Final, Protocol

from dws import __version__
from dws.balancer.core.clock import Clock
from dws.balancer.core.commit_queue import CommitQueue
from dws.balancer.core.jobs import JobDispatcher
from dws.balancer.members.health import Health
from dws.balancer.members.load import LoadTracker
from dws.balancer.members.membership import Members, RejectedHellos
from dws.balancer.members.partitions import Partitions
from dws.balancer.members.server import Server
from dws.balancer.recovery.closure import Closure
from dws.balancer.replication.garbage import GarbageCollector
from dws.balancer.replication.hot_pages import HotPageTracker
from dws.balancer.replication.maintenance import Maintenance
from dws.balancer.replication.over_replicated import SurplusReplicas
from dws.balancer.replication.rebalance import MisplacedReplicas, Rebalancer
from dws.balancer.replication.repair import Repair
from dws.balancer.requests.batches import Batches
from dws.balancer.requests.lookup import Lookup
from dws.balancer.requests.losses import Losses
from dws.balancer.requests.placement import Placement
from dws.balancer.requests.quotas import HistoryLimit, SpaceReporter
from dws.catalog.catalog import Catalog
from dws.catalog.entries import name_in
from dws.primitives.versions import old_peer_refusal
from dws.protocol import messages
from dws.protocol.config import Config
from dws.protocol.limits import REFUSED_MAX
from dws.protocol.messages import Holder, RefusedServer
from dws.stores.interface import CatalogHead

_EXAMPLES: Final = 3


class BalancerComponents(Protocol):
    """The components of the balancer that status reports read."""

    catalog: Catalog
    loads: LoadTracker
    members: Members
    dispatcher: JobDispatcher
    partitions: Partitions
    decisions: CommitQueue
    batches: Batches
    placement: Placement
    history_limit: HistoryLimit
    garbage: GarbageCollector
    health: Health
    rejected: RejectedHellos
    repair: Repair
    hot: HotPageTracker
    separation: MisplacedReplicas
    surplus: SurplusReplicas
    rebalancer: Rebalancer
    maintenance: Maintenance
    lookup: Lookup
    losses: Losses
    closure: Closure
    clock: Clock
    counters: Counter[str]
    counted_elsewhere: Mapping[str, Mapping[str, int]]
    standing: Callable[[], tuple[list[messages.BalancerStatus], str]]
    etcd_members: Callable[[], list[messages.EtcdMemberStatus]]
    apps: Callable[[float], list[messages.AppStatus]]
    app_groups: Callable[[float], list[messages.AppGroupStatus]]
    front_ends: Callable[[float], list[messages.FrontEndStatus]]


class StatusReporter:
    def __init__(self, parts: BalancerComponents, head: CatalogHead, config: Config, now: float) -> None:
        self._parts = parts
        self._head = head
        self._config = config
        self._started = now
        self._space = SpaceReporter(parts.catalog)

    def stat(self, request: messages.Stat) -> messages.Stated:
        catalog, holders = self._parts.catalog, dict[int, list[Holder]]()
        stats: list[messages.PageStat | None] = []
        for name in request.names:
            if (entry := catalog.current.get(name)) is None:
                stats.append(None)
                continue
            subgroup = catalog.groups.subgroup_of(name, entry.version)
            if subgroup.number not in holders:
                servers = [self._parts.members.by_number[number] for number in subgroup.key.holders]
                holders[subgroup.number] = [Holder(each.name, each.state, each.place) for each in servers]
            stats.append(messages.PageStat(entry.record(name), holders[subgroup.number]))
        return messages.Stated(stats)

    def why(self, request: messages.Why, now: float) -> messages.Because:
        parts = self._parts
        entry = parts.catalog.pages.get(request.name)
        holders = entry.holders if entry else ()
        live = parts.lookup.preview(holders, request.place, now)
        chosen = parts.members.by_number[live[0]].name if live else ""
        servers = list(parts.members.by_id.values())
        uploads = parts.loads.upload([server.number for server in servers if server.accepts_writes])
        choices = [self._choice(server, holders, live, uploads, now) for server in servers]
        return messages.Because(self._config.policy, entry.version if entry else 0, chosen, choices)

    def _choice(
        self,
        server: Server,
        holders: tuple[int, ...],
        live: list[int],
        uploads: dict[int, float],
        now: float,
    ) -> messages.Choice:
        loads = self._parts.loads
        load = loads.servers[server.number]
        holds = server.number in holders
        if server.number in live:
            reason = "eligible"
        elif not holds:
            reason = "does not hold this version"
        else:
            reason = f"is {server.state}"
        troubles = [server.unhealthy, "its disk is full" if server.disk_full else ""]
        reason = "; ".join([reason, *filter(None, troubles)])
        waiting, assigned = loads.pages_left(server.number, now)
        return messages.Choice(
            server.name, server.state, holds,
            loads.download_load_s(server.number, now) if server.live else None,
            uploads.get(server.number), load.rtt_s, waiting, assigned,
            load.per_page_s, load.beat.workers if load.beat else 0, reason, server.place,
        )  # fmt: skip

    def status(self, now: float) -> messages.ClusterStatus:
        parts = self._parts
        copies = [0, 0, 0, 0]
        for (_, holders), group in parts.catalog.groups.items():
            live = sum(parts.members.by_number[number].live for number in holders)
            copies[min(live, 3)] += group.pages
        servers = list(parts.members.by_id.values())
        uploads = parts.loads.upload([server.number for server in servers if server.accepts_writes])
        return messages.ClusterStatus(
            self._head.cluster, self._head.epoch, parts.decisions.durable, self._config.policy,
            parts.members.copies, parts.catalog.totals.pages, parts.catalog.totals.size_bytes, copies,
            len(parts.batches.open_batches), parts.garbage.count(), now - self._started,
            parts.counters["names looked up"],
            [self._server_status(server, uploads, now) for server in servers], self._counters(),
            parts.lookup.choices.recent(lambda number: parts.members.by_number[number].name, now),
            self._repair(now), parts.rebalancer.status(now), self._refused(now), *parts.standing(),
            parts.apps(now), parts.partitions.status(now), parts.separation.status(now), parts.hot.status(),
            __version__, parts.catalog.totals.kept_versions, parts.catalog.totals.kept_bytes,
            parts.catalog.totals.files, parts.catalog.totals.file_bytes,
            closed=parts.closure.reason,
            refused_bytes=parts.placement.refused_bytes(now),
            clock=parts.clock.warning(now),
            front_ends=parts.front_ends(now),
            etcd=parts.etcd_members(),
            backup_jobs_sent=parts.dispatcher.backup_jobs_sent,
            app_groups=parts.app_groups(now),
            refused_folders=parts.history_limit.refused_folders(now),
            default_history=self._config.default_history,
            run_id=f"{self._head.nonce:016x}"[-8:],
            lost=parts.losses.status(),
            space=self._space.report(parts.loads, parts.members.copies),
            own_copies=self._own_copies(),
        )  # fmt: skip

    def _own_copies(self) -> list[messages.OwnCopies]:
        groups, found = self._parts.catalog.groups, dict[int, messages.OwnCopies]()

        def add(copies: int, pages: int, size_bytes: int, keys: Iterable[str]) -> None:
            own = found.setdefault(copies, messages.OwnCopies(copies))
            own.pages += pages
            own.size_bytes += size_bytes
            own.names = sorted({*own.names, *map(name_in, islice(keys, _EXAMPLES - len(own.names)))})

        for key, group in groups.items():
            if key.copies > 0 and key.holders:
                add(key.copies, group.pages, group.size_bytes, (it.key for it in groups.members(key)))
        for batch in self._parts.batches.open_batches:
            if batch.copies_asked and batch.pages:
                add(batch.copies_asked, len(batch.pages), batch.size_bytes, batch.pages)
        return list(found.values())

    def _refused(self, now: float) -> list[RefusedServer]:
        """Return the rejected web servers, and the running front ends that are too old."""
        refused = self._parts.rejected.recent(now)
        for each in (it for it in self._parts.front_ends(now) if not it.is_down):
            if error := old_peer_refusal(f"the {each.role} {each.url}", each.dws_version):
                refused.append(RefusedServer(each.name, 0, error.code, str(error), each.last_beat_age_s))
        return refused[:REFUSED_MAX]

    def _repair(self, now: float) -> messages.RepairStatus:
        parts = self._parts
        status = parts.repair.status(now)
        status.surplus = parts.surplus.count()
        status.surplus_dropped = parts.surplus.dropped
        beats = [parts.loads.servers[server.number].beat for server in parts.members.by_id.values()]
        status.damaged = sum(beat.damaged for beat in beats if beat is not None)
        return status

    def node_stats(self, now: float) -> messages.NodeStatsAre:
        """Return the balancer's counters. It serves no pages, so there are no page statistics."""
        period_s = self._config.period_s
        counters = {name: float(count) for name, count in self._counters().items()}
        return messages.NodeStatsAre("balancer", period_s, (now - self._started) % period_s, counters, [], [])

    def _counters(self) -> dict[str, int]:
        parts = self._parts
        counters = dict(parts.counters)
        counters["orders open"] = parts.dispatcher.pending_jobs()
        counted = {"heartbeat": parts.members.counters, **parts.counted_elsewhere}
        for where, counts in counted.items():
            counters |= {f"{where} {name}": count for name, count in counts.items()}
        return counters

    def _server_status(self, server: Server, uploads: dict[int, float], now: float) -> messages.ServerStatus:
        parts = self._parts
        load = parts.loads.servers[server.number]
        beat = load.beat
        spared = parts.garbage.spared.get(server.number, 0)
        notes = [server.unhealthy] if server.unhealthy else []
        notes += [f"keeps {spared} records that are not in the cluster's catalog"] if spared else []
        to_move, to_move_bytes = parts.maintenance.to_move(server)
        # A live server also renews its registration, which ends its silence but is not a heartbeat.
        beat_age_s = now - load.beat_at if beat and server.preferred else parts.members.silence_s(server, now)
        return messages.ServerStatus(
            number=server.number,
            name=server.name,
            state=server.state,
            endpoint=server.pages_endpoint,
            incarnation=server.incarnation,
            pages=parts.catalog.inventories[server.number].count,
            bytes_stored=beat.bytes_stored if beat else 0,
            metadata_bytes=beat.metadata_bytes if beat else 0,
            bytes_free=max(0, parts.loads.bytes_free(server.number)),
            visits=beat.visits if beat else 0,
            visits_last_period=beat.visits_last if beat else 0,
            served=beat.served if beat else 0,
            failed=beat.failed if beat else 0,
            waiting=beat.waiting if beat else 0,
            service_s=load.per_page_s,
            rtt_s=load.rtt_s,
            download_load_s=parts.loads.download_load_s(server.number, now) if server.live else -1.0,
            upload_load=uploads.get(server.number, -1.0),
            cpu_share=beat.cpu_share if beat else 0.0,
            bytes_sent=beat.bytes_sent if beat else 0,
            last_beat_age_s=beat_age_s,
            note="; ".join(notes),
            http_endpoint=server.http_endpoint,
            draining=server.draining,
            damaged=beat.damaged if beat else 0,
            damaged_age_s=beat.damaged_age_s if beat else 0.0,
            unreadable=beat.unreadable if beat else 0,
            to_move=to_move,
            to_move_bytes=to_move_bytes,
            paused_s=server.paused_s(now),
            unanswered=parts.health.unanswered_probes(server.number),
            disk_full=server.disk_full,
            place=server.place,
            dws_version=server.dws_version,
            http_lag_s=beat.http_lag_s if beat else 0.0,
            inodes=beat.inodes if beat else 0,
            inodes_free=beat.inodes_free if beat else 0,
            refused_bytes=beat.refused_bytes if beat else 0,
            full_in_s=parts.loads.full_in_s(server.number),
        )
