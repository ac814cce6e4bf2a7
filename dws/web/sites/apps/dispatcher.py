"""Dispatches an app's requests to a group of processes, and balances them within it. It does no I/O.

Each group has its own pool (patterns/pool.py), so a request is never retried outside its group, and a group
that is down fills only its own queue. One more pool has all processes, for requests without an account. An
app without groups has only that pool. Most methods are those of a pool.
"""

from collections import defaultdict
from collections.abc import Callable, Container, Hashable
from typing import Final, Generic, Protocol, TypeVar

from patterns.pool import LATE, Effect, Fail, Pool

#: The group of a request without an account, and of a process that was started without a group.
ANY_GROUP: Final = ""


class Grouped(Hashable, Protocol):
    @property
    def group(self) -> str:
        """The name of a group, which must not change while the dispatcher knows this object."""


Request = TypeVar("Request", bound=Grouped)
Worker = TypeVar("Worker", bound=Grouped)


class Dispatcher(Generic[Request, Worker]):
    def __init__(self, new_pool: Callable[[], Pool[Request, Worker]]) -> None:
        self._pools: dict[str, Pool[Request, Worker]] = defaultdict(new_pool)
        self._serving: dict[str, set[Worker]] = defaultdict(set)
        self._others: dict[Worker, int] = {}
        self._awaited_until: dict[str, float] = {}
        """For each group that is down, the deadline of the first request that had to wait for it."""

    @property
    def waiting(self) -> int:
        return sum(pool.waiting for pool in self._pools.values())

    def add(self, worker: Worker, room: int, now: float) -> list[Effect[Request, Worker]]:
        self._serving[worker.group].add(worker)
        for group in (worker.group, ANY_GROUP):
            self._awaited_until.pop(group, None)
        return [effect for pool in self._pools_of(worker) for effect in pool.add(worker, room, now)]

    def drain(self, worker: Worker) -> None:
        self._serving[worker.group].discard(worker)
        for pool in self._pools_of(worker):
            pool.drain(worker)

    def remove(self, worker: Worker, now: float) -> list[Effect[Request, Worker]]:
        self._serving[worker.group].discard(worker)
        self._others.pop(worker, None)
        return [effect for pool in self._pools_of(worker) for effect in pool.remove(worker, now)]

    def heard(self, worker: Worker, others: int, now: float) -> None:
        """Record a message from a worker that has `others` requests from other dispatchers."""
        self._others[worker] = others
        for pool in self._pools_of(worker):
            pool.heard(worker, now)
            pool.told(worker, others)

    def states(self, worker: Worker) -> set[str | None]:
        """Return the worker's health in its pools. A pool notices silence only if it awaits a response."""
        return {pool.state(worker) for pool in self._pools_of(worker)}

    def submit(self, request: Request, deadline: float, now: float) -> list[Effect[Request, Worker]]:
        """Send or queue a request. Once a request has waited for its group in vain, the next fail at once."""
        group = request.group
        if self._is_down(group):
            if now >= self._awaited_until.setdefault(group, deadline):
                return [Fail(request, LATE)]
        for each in [group] if group != ANY_GROUP else filter(None, self._serving):
            self._share_loads(each)
        return self._pools[group].submit(request, deadline, now)

    def retain(self, groups: Container[str]) -> None:
        """Forget the outages of all other groups, which have been removed."""
        self._awaited_until = {it: at for it, at in self._awaited_until.items() if it in groups}

    def pool_of(self, request: Request) -> Pool[Request, Worker]:
        """Return the pool to which the caller must report the progress of a submitted request."""
        return self._pools[request.group]

    def tick(self, now: float) -> list[Effect[Request, Worker]]:
        effects = [effect for pool in self._pools.values() for effect in pool.tick(now)]
        for group in {it.request.group for it in effects if isinstance(it, Fail) and it.reason == LATE}:
            if self._is_down(group):
                self._awaited_until[group] = now
        for group, pool in list(self._pools.items()):
            if group != ANY_GROUP and not len(pool) and not self._serving[group]:
                del self._pools[group], self._serving[group]
        return effects

    def wake_at(self) -> float | None:
        return min((at for pool in self._pools.values() if (at := pool.wake_at()) is not None), default=None)

    def _is_down(self, group: str) -> bool:
        return not (any(self._serving.values()) if group == ANY_GROUP else self._serving[group])

    def _share_loads(self, group: str) -> None:
        """Let both pools of a group's workers count the requests that the other pool has sent them."""
        own, everyone = self._pools[group], self._pools[ANY_GROUP]
        for worker in self._serving[group]:
            others = self._others.get(worker, 0)
            own.told(worker, others + everyone.assigned(worker))
            everyone.told(worker, others + own.assigned(worker))

    def _pools_of(self, worker: Worker) -> list[Pool[Request, Worker]]:
        everyone = self._pools[ANY_GROUP]
        return [everyone] if worker.group == ANY_GROUP else [self._pools[worker.group], everyone]
