"""A simulated gateway without HTTP. It caches page locations while it holds a lease from the balancer."""

from random import Random
from typing import Any

from dws.client.lease import HOLD_TIMEOUT_S, Lease
from dws.client.operation import Directory, Operation, Send, SimpleRequest
from dws.messages import Hold, Locate, Located
from dws.sim.client_node import ClientNode


class LeaseHolderNode(ClientNode):
    def begin(self) -> None:
        super().begin()
        self.lease = self.directory.lease = Lease(Random(f"{self.name} {self.host.life}").randbytes(16))

    def renew(self) -> None:
        if hold := self.lease.poll(self.now):
            self.run(_Renewal(self.directory, self.now, hold), self._renewed)

    def _renewed(self, renewal: Operation) -> None:
        self.lease.answered(renewal.result, self.now)
        self.renew()


class _Renewal(SimpleRequest):
    """A gateway's request to extend how long it may use its cache. Any reply, even an error, is the result.
    """

    def __init__(self, directory: Directory, now: float, hold: Hold) -> None:
        super().__init__(directory, now + HOLD_TIMEOUT_S, hold)

    def answered(self, tag: Any, message: Any, data: Any, now: float) -> list[Send]:
        self.finish(message)
        return []

    def unanswered(self, tag: Any, now: float) -> list[Send]:
        self.finish(None)
        return []


class Visit(SimpleRequest):
    """A gateway's lookup of page locations: from its cache while its lease is valid, else from the balancer.
    """

    def __init__(self, holder: LeaseHolderNode, deadline: float, names: list[str]) -> None:
        super().__init__(holder.directory, deadline, Locate(names, holder.directory.table))
        self._holder = holder
        self._names = names

    def start(self, now: float) -> list[Send]:
        pages = self._holder.lease.find(self._names, now)
        if pages is None:
            self._holder.renew()
            return super().start(now)
        self._holder.counters["visits from memory"] += 1
        self.finish(pages)
        return []

    def answered(self, tag: Any, message: Any, data: Any, now: float) -> list[Send]:
        if not isinstance(message, Located):
            return super().answered(tag, message, data, now)
        self.directory.learn(message)
        self._holder.lease.learn(self._names, message, now)
        self.finish(message.pages)
        return []
