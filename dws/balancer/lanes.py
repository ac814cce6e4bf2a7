"""Pages that wait to be copied for one reason, and how fast they may go and have gone.

What lives here: queues, the bound on a rate, and its meter. What must not: which pages wait (shortage.py,
hot.py, separation.py, rebalance.py), and from where to where they are copied (repair.py).
"""

from collections import deque
from typing import Final

from msgspec import Struct

from dws.balancer.groups import GroupKey

#: Rates are those of the last so many seconds, in steps of one.
_WINDOW_S: Final = 5
#: How long a bounded rate may be saved up.
_SAVED_S: Final = 0.25


class Queue(Struct):
    """Pages of one group, the next one last. None: all of the group, listed when they are wanted. to: the
    server that is to have them; 0: any that may."""

    key: GroupKey
    names: list[str] | None = None
    to: int = 0


class Budget:
    """Bytes that may be ordered: they come at a rate, and are not saved up for long. An order may overdraw
    it, so a page of any size has its turn."""

    def __init__(self, bytes_s: int, job_bytes: int) -> None:
        self.left_bytes = 0.0
        self.bytes_s = bytes_s
        self._most_bytes = max(job_bytes, bytes_s * _SAVED_S)

    def earn(self, past_s: float) -> None:
        self.left_bytes = min(self._most_bytes, self.left_bytes + self.bytes_s * past_s)


class Lane:
    """budget: lanes may share one."""

    def __init__(self, budget: Budget) -> None:
        self.budget = budget
        self.queues: list[Queue] = []
        """The most urgent last. Pages in them may have been copied since."""
        self.meter = Meter()
        self.jobs = 0
        """Orders on the way."""
        self.passed = 0
        """Queues that the last look passed in vain."""
        self.why = ""
        """What hindered the last page that was looked at, if anything did."""


class Meter:
    """How much was done in all, and how fast it has gone lately."""

    def __init__(self) -> None:
        self.pages = 0
        self.size_bytes = 0
        self._steps: deque[tuple[float, int, int]] = deque()  # begin of a second, pages, bytes

    def add(self, pages: int, size_bytes: int, now: float) -> None:
        self.pages += pages
        self.size_bytes += size_bytes
        if self._steps and now < self._steps[-1][0] + 1:
            begin, before, before_bytes = self._steps.pop()
            self._steps.append((begin, before + pages, before_bytes + size_bytes))
        else:
            self._steps.append((now, pages, size_bytes))
        self._forget(now)

    def rates(self, now: float) -> tuple[float, float]:
        """(pages a second, bytes a second), lately; zeros if nothing was done."""
        self._forget(now)
        if not self._steps:
            return 0.0, 0.0
        # Less than a second is too short to say.
        past_s = max(1.0, now - self._steps[0][0])
        pages = sum(step[1] for step in self._steps)
        return pages / past_s, sum(step[2] for step in self._steps) / past_s

    def _forget(self, now: float) -> None:
        while self._steps and self._steps[0][0] < now - _WINDOW_S:
            self._steps.popleft()
