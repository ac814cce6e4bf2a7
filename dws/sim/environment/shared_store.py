"""A simulated etcd: the transactional store that high-availability balancers share.

A transaction takes effect atomically and at most once, possibly after its caller has timed out. Replies can
be late, slow or lost, and the store can be full. A read needs a quorum, unless it may lag: then a
lagging member can evaluate its conditions and answer it.

The seed chooses the reply latency and the bandwidth. As with real etcd connections, each worker pool has a
limited number of connections, and further requests wait. A request times out only if its reply has not
started to arrive, however long the transfer then takes.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable
from math import inf
from random import Random
from typing import Final

from dws.balancer.core.events import Transact
from dws.balancer.ha.election import LANES
from dws.stores.shared_log import (
    Delete,
    Has,
    Item,
    Put,
    ReadRange,
    Transacted,
    Transaction,
    Unchanged,
)
from patterns.sim.network import Host, Network

HOST: Final = "etcd"
#: While faults are active, these fractions of transactions lose their reply or take effect very late.
_LOST: Final = 0.03
_LATE: Final = 0.04
_LATE_S: Final = 6.0
#: Choices for etcd's constant latency (busy disks or distance) and its bandwidth (entries are hundreds of
#: bytes).
_LATENCIES_S: Final = (0.0, 0.0, 0.0, 0.25, 1.0)
_BYTES_S: Final = (inf, inf, 10_000.0)
#: The maximum time by which an etcd member can lag behind.
_LAG_S: Final = 0.5

#: A callback that receives a transaction's reply, or None, and whether the transaction was refused.
OnReply = Callable[[Transacted | None, bool], None]


class Items:
    """The data of the simulated etcd: a key-value store that keeps every revision and reports each write."""

    def __init__(self, written: Callable[[str, bytes], None] = lambda key, value: None) -> None:
        self.is_full = False
        self.revision = 0
        self._written = written
        self._items: dict[str, list[tuple[int, bytes | None]]] = {}
        """Key → its history, as (revision, value) pairs. A value of None marks a deletion."""

    def transact(self, transaction: Transaction, revision: int | None = None) -> Transacted | None:
        """Run a transaction immediately, reading at `revision` if given. Return None if the store is full."""
        done = all(self._holds(condition, revision) for condition in transaction.conditions)
        steps = transaction.then if done else transaction.otherwise
        writes = [step for step in steps if not isinstance(step, ReadRange)]
        if self.is_full and any(isinstance(step, Put) for step in writes):
            return None
        if writes:
            self.revision += 1
            for step in writes:
                self._write(step)
        revision = self.revision if revision is None else revision
        found = tuple(self._read(step, revision) for step in steps if isinstance(step, ReadRange))
        return Transacted(done, revision, found)

    def _holds(self, condition: Has | Unchanged, revision: int | None) -> bool:
        item = self._at(condition.key, self.revision if revision is None else revision)
        if isinstance(condition, Has):
            return item is not None and item.value == condition.value
        return (item.revision if item is not None else 0) == condition.revision

    def _write(self, step: Put | Delete) -> None:
        if isinstance(step, Put):
            self._items.setdefault(step.key, []).append((self.revision, step.value))
            self._written(step.key, step.value)
            return
        for key in self._keys(step.key, step.end):
            if self._items[key][-1][1] is not None:
                self._items[key].append((self.revision, None))

    def _read(self, step: ReadRange, revision: int) -> tuple[Item, ...]:
        found: list[Item] = []
        for key in self._keys(step.key, step.end):
            item = self._at(key, revision)
            if item is not None:
                found.append(Item(key, b"", item.revision) if step.keys_only else item)
                if len(found) == step.limit:
                    break
        return tuple(found)

    def _keys(self, key: str, end: str) -> list[str]:
        if not end:
            return [key] if key in self._items else []
        return sorted(each for each in self._items if key <= each < end)

    def _at(self, key: str, revision: int) -> Item | None:
        for since, value in reversed(self._items.get(key, ())):
            if since <= revision:
                return None if value is None else Item(key, value, since)
        return None


class _Connections:
    """A simulated balancer's pool of etcd connections, with the requests that wait for a free one."""

    def __init__(self, life: int) -> None:
        self.life = life
        self.used = 0
        self.waiting: deque[Callable[[], None]] = deque()


class SharedStoreInMemory:
    """A simulated etcd cluster. It calls the `written` callback for every key that a transaction writes."""

    def __init__(
        self,
        network: Network,
        rng: Random,
        fsync_longest_s: Callable[[], float],
        written: Callable[[str, bytes], None],
    ) -> None:
        self.host = network.host(HOST)
        self.items = Items(written)
        self.is_away = False
        """True while etcd has no quorum."""
        self.answers_s = rng.choice(_LATENCIES_S)
        self.bytes_s = rng.choice(_BYTES_S)
        self.is_unreliable = False
        """True while some requests are delayed and some replies are lost."""
        self._network = network
        self._clock = network.clock
        self._fsync_longest_s = fsync_longest_s
        self._rng = rng
        self._times: list[float] = []
        """The time at which each revision took effect."""
        self._connections: dict[tuple[str, int], _Connections] = {}

    def ask(self, node: Host, request: Transact, on_reply: OnReply) -> None:
        """Send a transaction to etcd. Call `on_reply` once, on reply or timeout, unless `node` crashes."""
        key = node.name, request.lane
        connections = self._connections.get(key)
        if connections is None or connections.life != node.life:
            connections = self._connections[key] = _Connections(node.life)

        def finish(answer: Transacted | None, is_refused: bool) -> None:
            connections.used -= 1
            if connections.waiting:
                connections.waiting.popleft()()
            on_reply(answer, is_refused)

        def send() -> None:
            connections.used += 1
            self._send(node, request, finish)

        if connections.used < LANES[request.lane]:
            send()
        else:
            connections.waiting.append(send)

    def _send(self, node: Host, request: Transact, on_reply: OnReply) -> None:
        rng = self._rng
        begun: list[bool] = []

        def answered(answer: Transacted | None, is_refused: bool) -> None:
            if not begun:
                begun.append(True)
                size = sum(len(item.value) for items in answer.found for item in items) if answer else 0
                node.after(size / self.bytes_s, on_reply, answer, is_refused)

        def give_up() -> None:
            if not begun:
                begun.append(True)
                on_reply(None, False)

        transaction = request.transaction
        size = sum(len(step.value) for step in transaction.then if isinstance(step, Put))
        sent_s = size / self.bytes_s
        node.after(sent_s + request.timeout_s, give_up)
        if self._network.is_cut(node, self.host):
            return
        delay_s = sent_s + self._network.draw_delay_s()
        if self.is_unreliable and rng.random() < _LATE:
            delay_s += rng.random() * _LATE_S
        self._clock.after(delay_s, self._arrive, node, transaction, node.life, answered)

    def _arrive(self, node: Host, transaction: Transaction, life: int, answered: OnReply) -> None:
        only_reads = all(isinstance(each, ReadRange) for each in transaction.then)
        may_lag = transaction.may_lag and only_reads
        if self.is_away and not may_lag:
            return
        answer = self.items.transact(transaction, self._lagging_revision() if may_lag else None)
        if self.items.revision > len(self._times):
            self._times.append(self._clock.now)
        if self._network.is_cut(self.host, node) or (self.is_unreliable and self._rng.random() < _LOST):
            return
        if node.life == life:
            commit_s = 0.0 if only_reads else self._rng.uniform(0.1, 1) * self._fsync_longest_s()
            delay_s = self._network.draw_delay_s() + commit_s + self.answers_s
            node.after(delay_s, answered, answer, answer is None)

    def _lagging_revision(self) -> int:
        """Return the revision that a randomly lagging etcd member has reached."""
        return bisect_right(self._times, self._clock.now - self._rng.random() ** 4 * _LAG_S)
