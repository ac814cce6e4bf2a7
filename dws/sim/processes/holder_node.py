"""A simulated gateway without HTTP. It reuses its page lookups while it holds a lease from the balancer."""

from random import Random
from typing import Any, Final

from dws.client.lease import HOLD_TIMEOUT_S, Lease
from dws.client.lookup import Lookup, pages_of
from dws.client.operation import Directory, Operation, Send, SimpleRequest
from dws.primitives.cache import ENTRY_BYTES, Cache, Section
from dws.protocol.messages import Hold, Locate, Located
from dws.sim.processes.client_node import ClientNode

_CACHE_BYTES: Final = 1000 * ENTRY_BYTES


class LeaseHolderNode(ClientNode):
    def begin(self) -> None:
        super().begin()
        self.lease = Lease(Random(f"{self.name} {self.host.life}").randbytes(16))
        self.lookups: Section[str, Lookup] = Section(Cache(_CACHE_BYTES))
        """The last lookup of each page name."""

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
        cached = [lookup for name in self._names if (lookup := self._holder.lookups.get(name)) is not None]
        if not self._holder.lease.covers(cached, now) or len(cached) < len(self._names):
            self._holder.renew()
            return super().start(now)
        self._holder.counters["visits from memory"] += 1
        pages = [lookup.pages.get(name) for name, lookup in zip(self._names, cached, strict=True)]
        self.finish([it and (it.version, it.size, it.digest, it.list_digest, it.holders) for it in pages])
        return []

    def answered(self, tag: Any, message: Any, data: Any, now: float) -> list[Send]:
        if not isinstance(message, Located):
            return super().answered(tag, message, data, now)
        self.directory.learn(message)
        for name, page in zip(self._names, pages_of(self._names, message, now), strict=True):
            self._holder.lookups.put(name, Lookup((name,), {name: page} if page else {}, message.shown), 0)
        self.finish(message.pages)
        return []
