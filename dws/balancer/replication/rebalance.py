"""Moves replicas that are badly placed, to even out the servers and to spread pages over failure domains.

A page is never moved directly. When nothing else needs copying, it gets an extra replica on an emptier
server. The excess replica is then deleted from the fullest server, after the others were verified. A page
therefore never has fewer replicas than before, and an interruption leaves only excess replicas, which are
deleted as usual.

Each round plans, copies and deletes. Rebalancing stops after a round that brought little improvement, so it
ends for any page sizes. Its state is kept in memory only and is lost when the balancer restarts.

Replicas share a failure domain unnecessarily if their page was written while only one domain was available,
or before servers had a `--place`. Such a page gets an extra replica in another domain, and one of the close
replicas is then deleted as excess. No progress is stored: the affected pages are recomputed from the catalog
periodically.
"""

from typing import Final

from msgspec import Struct

from dws.balancer.members.load import LoadTracker
from dws.balancer.members.membership import Members
from dws.balancer.members.partitions import Pair, Partitions
from dws.balancer.replication.over_replicated import SurplusReplicas
from dws.balancer.replication.repair import Repair
from dws.balancer.replication.under_replicated import GroupScan, Meter, QueueItem
from dws.balancer.replication.utilization import (
    PAGE_BYTES,
    Transfer,
    Utilization,
    after_drops,
    fair_shares,
    plan,
    stored,
    unevenness,
    weight,
)
from dws.catalog.catalog import Catalog
from dws.catalog.placement_groups import GroupKey
from dws.primitives.plurals import names_text
from dws.protocol.effects import Answer, Effects, Log
from dws.protocol.messages import Rebalance, RebalanceStatus, Rebalancing, SeparationStatus

#: The cluster is balanced when every server is within this fraction of its target utilization.
EVEN: Final = 0.03
#: Rebalancing stops after a round that reduced the imbalance by less than this.
_GAIN: Final = 0.01
#: The minimum interval between scans of the catalog for pages to rebalance.
_REVIEW_S: Final = 1.0
#: The pages examined and queued per tick, which takes a few milliseconds.
_LOOK_MAX: Final = 2_000
#: A plan is abandoned after this long without progress, since a server may be full or unreachable.
_STALLED_S: Final = 10.0

#: The interval between scans for pages whose replicas share a failure domain.
_MISPLACED_REVIEW_S: Final = 2.0
#: The maximum number of failure domains listed in a message.
_NAMED_MAX: Final = 3


class _Round(Struct):
    """One round of rebalancing. Its plan is valid until the writable servers or network partitions change.
    `copied` and `copied_at` record the latest progress, and `names` holds listed pages not yet queued."""

    takers: frozenset[int]
    blocked: frozenset[Pair]
    transfers: list[Transfer]
    copied: int
    copied_at: float
    names: dict[GroupKey, list[str]] = {}
    scans: dict[GroupKey, GroupScan] = {}


class Rebalancer:
    def __init__(
        self,
        catalog: Catalog,
        members: Members,
        loads: LoadTracker,
        partitions: Partitions,
        repair: Repair,
        surplus: SurplusReplicas,
        now: float,
    ) -> None:
        self._catalog = catalog
        self._members = members
        self._loads = loads
        self._partitions = partitions
        self._repair = repair
        self._queue = repair.uneven
        self._surplus = surplus
        self._running = False
        self._round: _Round | None = None
        self._uneven_before: float | None = None  # the imbalance at the start of the last round
        self._review_at = now
        self._text = ""

    def asked(self, token: int, request: Rebalance, now: float) -> Effects:
        effects: Effects = []
        if request.stop and self._running:
            effects = self._end("stopped on request")
        elif not request.stop and not self._running:
            self._running = True
            self._uneven_before = None
            self._text = ""
            self._queue.meter = Meter()
            effects = [Log("info", "rebalancing started")]
        return [*effects, Answer(token, Rebalancing(self.status(now)))]

    def status(self, now: float) -> RebalanceStatus:
        meter = self._queue.meter
        pages_s, bytes_s = meter.rates(now)
        full = self._only(self._takers(), self._stored())
        uneven = unevenness(full, fair_shares(full, self._catalog.groups, {}, self._members.domains))
        return RebalanceStatus(
            self._running, meter.pages, meter.size_bytes, pages_s, bytes_s, uneven, self._text
        )

    def _end(self, why: str) -> Effects:
        self._running = False
        self._text = why
        self._leave_round()
        return [Log("info", f"rebalancing ended: {why}")]

    def tick(self, now: float) -> Effects:
        if not self._running:
            return []
        if first := self._blocking_work():
            self._text = f"{first} are repaired first"
            self._leave_round()
            return []
        if self._round is None:
            if now < self._review_at:
                return []
            self._review_at = now + _REVIEW_S
            return self._begin_round(now)
        if (self._round.takers, self._round.blocked) != (self._takers(), self._partitions.blocked):
            self._leave_round()
        else:
            self._advance(self._round, now)
        return []

    def _blocking_work(self) -> str:
        if not self._repair.idle:
            return "files with too few copies"
        too_near = self._repair.too_near
        return "misplaced copies" if too_near.jobs or (too_near.pending and not too_near.why) else ""

    def _may_move(self, key: GroupKey, source: int, target: int) -> bool:
        """Return True if a group of pages can move between two servers without losing a failure domain."""
        holders = [*self._repair.replicas.counted(key.holders), target]
        is_reachable = self._partitions.reaches(target, key.holders)
        return is_reachable and source in self._members.domains.may_drop(holders)

    def _takers(self) -> frozenset[int]:
        """Return the servers that take part in rebalancing: those that accept writes."""
        return frozenset(server.number for server in self._members.by_id.values() if server.accepts_writes)

    def _stored(self) -> Utilization:
        return stored(self._catalog.groups, self._repair.replicas.counting)

    def _only(self, takers: frozenset[int], full: Utilization) -> Utilization:
        """Return the bytes stored on each server that can take part in rebalancing."""
        some = {number: size_bytes for number, size_bytes in full.items() if number in takers}
        mean = sum(some.values()) / len(some) if some else 0.0
        # Omit servers that store less than the mean but have no free space to receive pages.
        return {
            number: size_bytes
            for number, size_bytes in some.items()
            if size_bytes >= mean or self._loads.space(number).spare_bytes > EVEN * mean
        }

    def _leave_round(self) -> None:
        """Discard the current rebalancing plan, because it is out of date."""
        self._round = None
        self._uneven_before = None
        self._queue.pending.clear()

    def _begin_round(self, now: float) -> Effects:
        takers = self._takers()
        if any(self._loads.servers[number].beat is None for number in takers):
            self._text = "servers that have just joined have not reported their free space yet"
            return []
        groups, surplus, domains = self._catalog.groups, self._surplus.groups(), self._members.domains
        full = self._only(takers, after_drops(self._stored(), groups, surplus, domains))
        fair = fair_shares(full, groups, surplus, domains)
        if not surplus:
            uneven = unevenness(full, fair)
            if uneven <= EVEN:
                return self._end(f"the servers are balanced to within {EVEN:.0%}")
            if self._uneven_before is not None and self._uneven_before - uneven < _GAIN:
                return self._end(f"the servers are as balanced as file sizes allow, within {uneven:.0%}")
            self._uneven_before = uneven
        free_bytes = {number: self._loads.space(number).spare_bytes for number in full}
        found, wanted = self._repair.replicas.found, self._repair.replicas.wanted
        # Pages that are hot, or about to lose a replica, are not moved.
        settled = {key: group for key, group in groups.items() if found(key.holders) <= wanted(key.copies)}
        transfers = plan(full, fair, free_bytes, settled, self._may_move)
        self._round = _Round(takers, self._partitions.blocked, transfers, self._queue.meter.pages, now)
        self._text = ""
        return []

    def _advance(self, this: _Round, now: float) -> None:
        copied = self._queue.meter.pages
        if copied != this.copied or self._queue.jobs:
            this.copied, this.copied_at = copied, now
        elif now >= this.copied_at + _STALLED_S:
            this.transfers.clear()
            self._queue.pending.clear()
        self._enqueue(this)
        if this.transfers or self._queue.pending or self._queue.jobs or now < self._review_at:
            return
        self._review_at = now + _REVIEW_S
        if not self._surplus.groups():
            self._round = None
        elif self._surplus.is_quiet(now):
            self._text = "old copies are being dropped"
        else:
            quiet_s = self._surplus.quiet_s
            self._text = f"old copies are dropped when no server's state has changed for {quiet_s:.0f} s"

    def _enqueue(self, this: _Round) -> None:
        """Queue more pages to copy for each receiving server whose queue has run empty."""
        supplied = {item.to for item in self._queue.pending}
        look = _LOOK_MAX
        for transfer in list(this.transfers):
            if look <= 0 or (look < _LOOK_MAX and self._catalog.is_slow()):
                break
            if transfer.to in supplied:
                continue
            if transfer.key not in this.scans:
                this.scans[transfer.key] = GroupScan(self._catalog, transfer.key)
            scan, listed = this.scans[transfer.key], this.names.setdefault(transfer.key, [])
            if len(listed) < _LOOK_MAX:
                listed[:0] = scan.next_slice()
            names, looked = self._slice(transfer, listed)
            look -= looked
            if names:
                supplied.add(transfer.to)
                self._queue.pending.append(QueueItem(transfer.key, names, transfer.to))
            else:
                this.transfers.remove(transfer)

    def _slice(self, transfer: Transfer, names: list[str]) -> tuple[list[str], int]:
        """Pop from `names` the next pages to copy for a rebalancing transfer, and deduct them from its byte
        quota. Return them and the number of names examined. Pages too large for the quota stay in `names`."""
        found: list[str] = []
        too_large: list[str] = []
        looked = 0
        while names and looked < _LOOK_MAX and transfer.size_bytes >= PAGE_BYTES:
            name = names.pop()
            looked += 1
            if self._catalog.group_of(name) != transfer.key:
                continue
            size_bytes = weight(1, self._catalog.pages[name].size)
            if size_bytes > transfer.size_bytes:
                too_large.append(name)
            else:
                found.append(name)
                transfer.size_bytes -= size_bytes
                if self._catalog.is_slow():
                    break
        names.extend(reversed(too_large))
        return found, looked


class MisplacedReplicas:
    def __init__(self, catalog: Catalog, members: Members, repair: Repair, now: float) -> None:
        self._catalog = catalog
        self._members = members
        self._repair = repair
        self._queue = repair.too_near
        self._review_at = now

    def tick(self, now: float) -> None:
        if not self._repair.idle:
            self._queue.pending = []
        elif now >= self._review_at:
            self._review_at = now + _MISPLACED_REVIEW_S
            # Names that are already listed are used up first, so that they are not listed again.
            listed = {item.key: item for item in self._queue.pending if item.names}
            too_near = self._too_near(self._repair.replicas.counting)
            self._queue.pending = [listed.get(key) or QueueItem(key) for key in too_near]

    def _too_near(self, servers: frozenset[int]) -> list[GroupKey]:
        """Return the groups of pages with enough replicas, but in fewer failure domains than possible."""
        domains, replicas = self._members.domains, self._repair.replicas
        if domains.is_flat:
            return []
        breadth, found = domains.breadth(servers), []
        for key in self._catalog.groups:
            wanted, holders = replicas.wanted(key.copies), replicas.counted(key.holders)
            if len(holders) >= wanted and domains.is_too_near(holders, wanted, breadth):
                found.append(key)
        return found

    def status(self, now: float) -> SeparationStatus:
        """Return the progress of spreading replicas across failure domains."""
        # Dead servers count as possible targets until they are drained or forgotten.
        known = [server for server in self._members.by_id.values() if server.place and not server.draining]
        groups = [self._catalog.groups[key] for key in self._too_near(frozenset(s.number for s in known))]
        left_bytes = sum(group.size_bytes for group in groups)
        meter = self._queue.meter
        # With a low rate limit, a single job is a burst that would overstate the rate.
        bytes_s = min(meter.rates(now)[1], float(self._queue.budget.bytes_s))
        away = {server.place for server in known} - {server.place for server in known if server.counts}
        return SeparationStatus(
            too_near=sum(group.pages for group in groups),
            too_near_bytes=left_bytes,
            copied=meter.pages,
            copied_bytes=meter.size_bytes,
            bytes_s=bytes_s,
            left_s=left_bytes / bytes_s if bytes_s else -1.0,
            text=self._waiting_reason(sorted(away)) if groups and not self._queue.jobs else "",
        )

    def _waiting_reason(self, away: list[str]) -> str:
        if not self._repair.idle:
            return "files with too few copies are repaired first"
        if self._queue.pending:
            return self._queue.why
        return f"no server is alive in {names_text(away, _NAMED_MAX)}" if away else ""
