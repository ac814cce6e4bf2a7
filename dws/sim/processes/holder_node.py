"""A simulated gateway without HTTP. Under its lease, it reuses lookups and reads a saved catalog."""

from random import Random
from typing import Any, Final

from dws.catalog.catalog import stored_totals
from dws.client.lease import HOLD_TIMEOUT_S, Lease
from dws.client.local_reads import LocalCatalog, LocalReads
from dws.client.lookup import Lookup, pages_of
from dws.client.operation import Directory, Operation, Send, SimpleRequest
from dws.primitives.cache import ENTRY_BYTES, Cache, Section
from dws.protocol.messages import Hold, Locate, Located, Versions
from dws.sim.processes.balancer_node import SimBalancerNode
from dws.sim.processes.client_node import ClientNode

_CACHE_BYTES: Final = 1000 * ENTRY_BYTES


class LeaseHolderNode(ClientNode):
    def begin(self) -> None:
        super().begin()
        self.lease = Lease(Random(f"{self.name} {self.host.life}").randbytes(16))
        self.lookups: Section[str, Lookup] = Section(Cache(_CACHE_BYTES))
        """The last lookup of each page name."""
        self.reads = LocalReads(self.lease)
        self.rng = Random(f"reads of {self.name} {self.host.life} {self.world.seed}")

    def open_catalog(self) -> None:
        """Take the last checkpoint of any balancer, which may be a follower, paused or dead."""
        node = self.rng.choice(self.world.balancers)
        assert isinstance(node, SimBalancerNode)
        self.reads.local, disk = None, node.catalog_disk
        if disk.rows.values and not node.is_damaged:
            applied = stored_totals(disk.rows).decision
            lacking = (it for it in disk.decisions if it.number > applied and it.changes_entries)
            decision = next((it.number - 1 for it in lacking), disk.decision)
            self.reads.local = LocalCatalog(disk.rows, disk.head.nonce, decision)

    def renew(self) -> None:
        if hold := self.lease.poll(self.now):
            self.run(_Renewal(self.directory, self.now, hold), self._renewed)

    def _renewed(self, renewal: Operation) -> None:
        self.lease.answered(renewal.result, self.now)
        self.renew()


class _Renewal(SimpleRequest):
    """A simulated gateway's request to renew its cache lease. Error replies are returned, not retried."""

    def __init__(self, directory: Directory, now: float, hold: Hold) -> None:
        super().__init__(directory, now + HOLD_TIMEOUT_S, hold)

    def answered(self, tag: Any, message: Any, data: Any, now: float) -> list[Send]:
        self.finish(message)
        return []

    def unanswered(self, tag: Any, now: float) -> list[Send]:
        self.finish(None)
        return []


class Visit(SimpleRequest):
    """A simulated gateway's lookup of which servers hold the pages that a visitor wants. It uses the
    gateway's cache while the gateway holds a valid lease, and otherwise asks the balancer."""

    def __init__(self, holder: LeaseHolderNode, deadline: float, names: list[str]) -> None:
        request = Locate(names, holder.directory.table, with_records=True)
        super().__init__(holder.directory, deadline, request)
        self._holder = holder
        self._names = names

    def start(self, now: float) -> list[Send]:
        holder = self._holder
        cached = [lookup for name in self._names if (lookup := holder.lookups.get(name)) is not None]
        if holder.lease.covers(cached, now) and len(cached) == len(self._names) and holder.rng.random() < 0.5:
            holder.counters["visits from memory"] += 1
        else:
            holder.renew()
            holder.open_catalog()
            if (lookup := holder.reads.locate(tuple(self._names), now)) is None:
                return super().start(now)
            holder.counters["visits from the catalog"] += 1
            cached = [lookup] * len(self._names)
            holder.lookups.put(self._names[0], lookup, 0)
        pages = [lookup.pages.get(name) for name, lookup in zip(self._names, cached, strict=True)]
        self.finish([it and (it.version, it.size, it.digest, it.list_digest, it.holders) for it in pages])
        return []

    def answered(self, tag: Any, message: Any, data: Any, now: float) -> list[Send]:
        if not isinstance(message, Located):
            return super().answered(tag, message, data, now)
        self.directory.learn(message)
        self._holder.reads.learn(message)
        for name, page in zip(self._names, pages_of(self._names, message, now), strict=True):
            self._holder.lookups.put(name, Lookup((name,), {name: page} if page else {}, message.shown), 0)
        self.finish(message.pages)
        return []


class VersionVisit(SimpleRequest):
    """A simulated gateway's lookup of the versions of a page."""

    def __init__(self, holder: LeaseHolderNode, deadline: float, request: Versions) -> None:
        super().__init__(holder.directory, deadline, request)
        self._holder = holder
        self._versions = request

    def start(self, now: float) -> list[Send]:
        self._holder.open_catalog()
        if (reply := self._holder.reads.versions(self._versions, now)) is None:
            return super().start(now)
        self._holder.counters["versions from the catalog"] += 1
        self.finish(reply)
        return []
