"""Decisions on their way to the catalog's disk: the order in which they take effect.

What lives here: decision numbers, the queue of what the writer has in hand, what
the catalog will name once that is durable, and which pages were decided on lately.
What must not: what a decision is made for; the caller says what is to
happen when it is durable.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from dws.balancer.effects import Persist
from dws.effects import Effects
from dws.stores.interface import CatalogHead, Decision

#: What follows from a decision that is durable now: (its number, now) → effects.
Done = Callable[[int, float], Effects]

#: Names of durable decisions that are remembered for batches that are open as long; then the oldest go.
NAMES_MAX: Final = 100_000
_NO_CONDITIONS: Final[Mapping[str, int]] = {}


class Decisions:
    def __init__(self, head: CatalogHead) -> None:
        self.durable = head.decision
        """The last decision that is durable and shown; later ones may be durable, and wait (leases.py)."""
        self.handed = head.decision
        """The last one that was given to the writer."""
        self._writing: deque[tuple[int, list[str], Done]] = deque()
        self._remembered: deque[tuple[int, list[str]]] = deque()
        """Durable ones up to the last, with the pages that they named."""
        self._forgotten = head.decision
        """The last one that is not remembered any more."""
        self._names = 0  # of those that are remembered
        self._last: dict[str, tuple[int, int]] = {}
        """Name → (decision, version) of the last one that is being written or remembered."""

    def hand(
        self, decision: Decision, done: Done, conditions: Mapping[str, int] = _NO_CONDITIONS
    ) -> tuple[int, Effects]:
        """Give it the next number and hand it to the writer. conditions: page → version that it rests on:
        a client that put the bytes that a page already had has put them all the same."""
        self.handed = number = self.handed + 1
        decision.number = number
        versions = dict(conditions)
        for record in decision.puts:
            versions[record.name] = record.version
        for name in decision.removes:
            versions[name] = 0
        for name, version in versions.items():
            self._last[name] = (number, version)
        self._writing.append((number, list(versions), done))
        return number, [Persist(decision)]

    def names(self, number: int) -> list[str]:
        """The pages that a decision names, which is not shown yet."""
        return self._writing[number - self.durable - 1][1]

    def persisted(self, number: int, now: float) -> Effects:
        """The next decision is durable, and to be shown."""
        handed, names, done = self._writing.popleft()
        assert handed == number, f"decision {number} came back where {handed} was due"
        self.durable = number
        self._remembered.append((number, names))
        self._names += len(names)
        return done(number, now)

    def unwritten(self, name: str) -> tuple[int, int] | None:
        """(decision, version) that the last decision in the writer's hand gives the page; version 0: none."""
        last = self._last.get(name)
        return last if last is not None and last[0] > self.durable else None

    def decided_since(self, names: Iterable[str], since: int) -> bool:
        """Whether a decision after this one named one of the pages. Of what is forgotten it may have."""
        if since >= self.handed:
            return False
        if since < self._forgotten:
            return True
        last = self._last
        return any(name in last and last[name][0] > since for name in names)

    def forget(self, until: int) -> None:
        """Nobody will ask about what was decided up to this one."""
        while self._remembered and (self._remembered[0][0] <= until or self._names > NAMES_MAX):
            self._forgotten, names = self._remembered.popleft()
            self._names -= len(names)
            for name in names:
                if self._last.get(name, (0, 0))[0] == self._forgotten:
                    del self._last[name]

    def check(self) -> None:
        """Of each page that a decision named the last one is known, until it is forgotten."""
        named = [*self._remembered, *((number, names) for number, names, _ in self._writing)]
        assert [number for number, _ in named] == list(range(self._forgotten + 1, self.handed + 1))
        last = {name: number for number, names in named for name in names}
        assert {name: number for name, (number, _) in self._last.items()} == last
        assert self._names == sum(len(names) for _, names in self._remembered)
