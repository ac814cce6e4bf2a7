"""The commit queue: numbers catalog changes (decisions) and applies them in order once they are durable.

It also tracks the page versions in pending decisions, and which pages were changed recently.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from dws.balancer.core.effects import Persist
from dws.effects import Effects
from dws.stores.interface import CatalogHead, Decision

#: A callback that runs when a decision is durable: (decision number, now) → effects.
Done = Callable[[int, float], Effects]

#: The maximum number of recently changed page names kept for open batches. Beyond it the oldest are dropped,
#: and the clients of batches that are equally old must confirm that they are still waiting.
NAMES_MAX: Final = 100_000
_NO_CONDITIONS: Final[Mapping[str, int]] = {}


class CommitQueue:
    def __init__(self, head: CatalogHead) -> None:
        self.durable = head.decision
        """The last decision that is durable and visible. Later ones may be waiting for lease holders."""
        self.handed = head.decision
        """The last decision that was submitted for writing."""
        self._writing: deque[tuple[int, list[str], Done]] = deque()
        self._remembered: deque[tuple[int, list[str]]] = deque()
        """The most recent durable decisions, each with the pages that it affected."""
        self._forgotten = head.decision
        """The last decision that was dropped from `_remembered`."""
        self._names = 0  # total page names in `_remembered`
        self._last: dict[str, tuple[int, int]] = {}
        """Page name → (decision, version) of its latest pending or remembered decision."""

    def submit(
        self, decision: Decision, done: Done, conditions: Mapping[str, int] = _NO_CONDITIONS
    ) -> tuple[int, Effects]:
        """Number a decision and submit it for writing. Return its number and the effects.

        Pages in `conditions` (name → version) count as written too, because putting unchanged content is
        still a write.
        """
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
        """Return the pages affected by a decision that is not visible yet."""
        return self._writing[number - self.durable - 1][1]

    def persisted(self, number: int, now: float) -> Effects:
        """Mark the next decision as durable and visible, and run its callback."""
        handed, names, done = self._writing.popleft()
        assert handed == number, f"decision {number} was persisted out of order, expected {handed}"
        self.durable = number
        self._remembered.append((number, names))
        self._names += len(names)
        return done(number, now)

    def unwritten(self, name: str) -> tuple[int, int] | None:
        """Return (decision, version) of the page's last pending write, or None. Version 0 is a removal."""
        last = self._last.get(name)
        return last if last is not None and last[0] > self.durable else None

    def decided_since(self, names: Iterable[str], since: int) -> bool:
        """Return True if a decision after `since` affected one of the pages, or if that is unknown."""
        if since >= self.handed:
            return False
        if since < self._forgotten:
            return True
        last = self._last
        return any(name in last and last[name][0] > since for name in names)

    def forget(self, until: int) -> None:
        """Discard the history up to decision `until`, and any history beyond NAMES_MAX page names."""
        while self._remembered and (self._remembered[0][0] <= until or self._names > NAMES_MAX):
            self._forgotten, names = self._remembered.popleft()
            self._names -= len(names)
            for name in names:
                if self._last.get(name, (0, 0))[0] == self._forgotten:
                    del self._last[name]

    def check(self) -> None:
        """Assert that `_last` holds the latest decision for every page in the history."""
        named = [*self._remembered, *((number, names) for number, names, _ in self._writing)]
        assert [number for number, _ in named] == list(range(self._forgotten + 1, self.handed + 1))
        last = {name: number for number, names in named for name in names}
        assert {name: number for name, (number, _) in self._last.items()} == last
        assert self._names == sum(len(names) for _, names in self._remembered)
