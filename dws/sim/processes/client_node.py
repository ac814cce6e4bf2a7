"""Simulated clients and gateways, which run the production client code on the simulated network."""

from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from random import Random
from typing import Any, Final

from dws.catalog.catalog import stored_totals
from dws.client.balancers import PING_S, PROBE_S, SILENT_S, LeaderTracker
from dws.client.batching.caller import Caller
from dws.client.batching.coalescer import Coalescer
from dws.client.batching.shared_put import SharedPut, SharedWrite
from dws.client.lease import HOLD_TIMEOUT_S, Lease
from dws.client.local_reads import LocalCatalog, LocalReads
from dws.client.lookup import Lookup, pages_of
from dws.client.operation import Directory, Operation, Send, SimpleRequest
from dws.errors import DwsError
from dws.primitives.cache import ENTRY_BYTES, Cache, Section
from dws.protocol import messages
from dws.protocol.messages import Error, Hold, Locate, Located, Ping, Relay, Remove, Reserve, Versions, encode
from dws.sim.processes.balancer_links import configured_balancers
from dws.sim.processes.balancer_node import SimBalancerNode
from dws.sim.processes.nodes import Calls, Node, NodeEnvironment

Finished = Callable[[Any], None]


class ClientNode(Node):
    """A simulated client that runs any number of operations concurrently."""

    def __init__(self, world: NodeEnvironment, name: str, place: str = "") -> None:
        super().__init__(world, name)
        self.max_stale_s = 0.0
        self.place = place

    def begin(self) -> None:
        self.directory = Directory(self.max_stale_s, self.place)
        # In every other run, the clients write as gateways do.
        self.directory.is_node = self.world.seed % 2 == 1
        self.running: dict[Operation, Finished] = {}
        self.calls = Calls(self, self._answered, learn_realm=True)
        self._balancers = LeaderTracker(configured_balancers(self.world, self.host.life), self.directory)
        self._search_at = inf

    def run(self, operation: Operation, finished: Finished) -> None:
        """Start an operation. `finished(operation)` is called once it has a result or an error."""
        operation.began = self.now
        if not self.running:
            self._reset_idle_timer()
        self.running[operation] = finished
        self._send(operation, operation.start(self.now))
        self.arm()

    def nudge(self, operation: Operation) -> None:
        """Continue an upload whose source has more bytes."""
        if operation in self.running:
            self._send(operation, operation.tick(self.now))
            self.arm()

    def abandon(self) -> None:
        """Simulate an undetected client crash: messages already sent still arrive, but no more are sent."""
        self.running.clear()

    def wake_at(self) -> float:
        wake_at = min(self.calls.wake_at(), self._search_at if self.running else inf)
        for operation in self.running:
            wake_at = min(wake_at, operation.wake_at())
        return wake_at

    def woken(self) -> None:
        if self.running and self.now >= self._search_at:
            self._search_at = self.now + PROBE_S
            self._send_probes(self._balancers.probes())
        for operation, tag, endpoint in self.calls.expire(self.now, self._hoped_until):
            if operation in self.running:
                if endpoint == self._balancers.asked:
                    self._balancers.late()
                self._send(operation, operation.unanswered(tag, self.now))
        for operation in list(self.running):
            if operation in self.running:
                self._send(operation, operation.tick(self.now))

    def _hoped_until(self, asked: Any) -> float:
        operation, tag, _ = asked
        return operation.hoped_until(tag) if operation in self.running else 0.0

    def _reset_idle_timer(self) -> None:
        """Restart the timer that makes the client look for a new leader if its balancer stays silent."""
        self._search_at = self.now + SILENT_S if len(self.world.balancers) > 1 else inf

    def _send_probes(self, looks: list[tuple[str, Ping | Relay]]) -> None:
        for endpoint, look in looks:
            self.calls.call(endpoint, encode(look), (None, look, endpoint), self.now + PING_S)

    def _answered(self, asked: Any, body: memoryview, data: memoryview) -> None:
        operation, tag, endpoint = asked
        if operation is not None and operation not in self.running:
            return
        message = messages.decode_reply(body)
        if operation is None or (type(message) is Error and message.leader is not None):
            silent = self._balancers.asked
            if self._balancers.answered(endpoint, message, tag if operation is None else None):
                self.calls.requester.hasten(lambda tag: tag[2] == silent)
        if operation in self.running:
            self._reset_idle_timer()
            self._send(operation, operation.answered(tag, message, data, self.now))

    def _send(self, operation: Operation, sends: Sequence[Send]) -> None:
        self.world.acted()
        for send in sends:
            message = send.message
            if send.server == 0:
                if len(self.world.balancers) > 1:
                    self._send_probes(self._balancers.due_probes(self.now))
                endpoint = self._balancers.asked
                message = self._balancers.wrapped(message, send.timeout_s)
            elif send.server in self.directory.servers:
                endpoint = self.directory.servers[send.server].endpoint
            else:
                self._send(operation, operation.unanswered(send.tag, self.now))
                continue
            deadline = self.now + send.timeout_s
            tag = operation, send.tag, endpoint
            self.calls.call(endpoint, encode(message), tag, deadline, send.data, operation)
        if operation.finished:
            finished = self.running.pop(operation, None)
            if finished is not None:
                finished(operation)


class ProgramNode(ClientNode):
    """A simulated program whose concurrent callers share one client, which batches their requests."""

    def __init__(self, world: NodeEnvironment, name: str, place: str = "") -> None:
        super().__init__(world, name, place=place)
        self.batches: dict[bytes, Sequence[Caller]] = {}
        """For each write batch id, the callers whose pages the batch contains. Kept across restarts."""
        self._new_id = partial(Random(f"batches of {name}").randbytes, 16)

    def begin(self) -> None:
        super().begin()
        self._gather()

    def abandon(self) -> None:
        super().abandon()
        self._gather()

    def _gather(self) -> None:
        self.gathering = Coalescer(self.directory, self._new_id, lambda sources: None)

    def leave(self, caller: Caller) -> None:
        if operation := self.gathering.leave(caller):
            operation.fail(DwsError("cancelled by the caller"))
            self._send(operation, operation.abort() if isinstance(operation, SharedPut) else [])
        self.arm()

    def wake_at(self) -> float:
        return min(super().wake_at(), max(self.now, self.gathering.wake_at()))

    def woken(self) -> None:
        super().woken()
        for operation in self.gathering.due(self.now):
            self.run(operation, lambda _: None)

    def _send(self, operation: Operation, sends: Sequence[Send]) -> None:
        for send in sends:
            if isinstance(operation, SharedWrite) and isinstance(send.message, Reserve | Remove):
                self.batches[send.message.batch] = operation.writers
        super()._send(operation, sends)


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
