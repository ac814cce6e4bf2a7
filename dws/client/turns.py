"""Puts of one page take turns.

Of open batches that change the same page, each decision has all others confirm that they are still wanted
(dws/balancer/batches.py): hundreds at once would cost their number squared. Nothing but speed rests on the
turns, so a call is known by its first page alone, and goes out of turn when half of its time is over.
"""

from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from math import inf

from dws.client.caller import Caller

#: Called with the time when a caller may go.
Go = Callable[[float], None]


class Turns:
    def __init__(self) -> None:
        self._lines: dict[str, dict[Caller, None]] = {}
        """Page → who puts it, and who is to."""
        self._waiting: dict[Caller, Go] = {}
        self._due: list[tuple[float, int, Caller]] = []
        self._serial = count()

    def enter(self, caller: Caller, go: Go, now: float) -> None:
        line = self._lines.setdefault(caller.names[0], {})
        line[caller] = None
        if len(line) == 1:
            go(now)
        else:
            self._waiting[caller] = go
            wait_s = min(caller.patience_s, caller.deadline - now) / 2
            heappush(self._due, (now + wait_s, next(self._serial), caller))

    def leave(self, caller: Caller) -> None:
        """Its call is over, however it went."""
        line = self._lines[caller.names[0]]
        del line[caller]
        self._waiting.pop(caller, None)
        if line:
            first = next(iter(line))
            heappush(self._due, (first.began, next(self._serial), first))
        else:
            del self._lines[caller.names[0]]

    def wake_at(self) -> float:
        while self._due and self._due[0][2] not in self._waiting:
            heappop(self._due)
        return self._due[0][0] if self._due else inf

    def tick(self, now: float) -> None:
        while now >= self.wake_at():
            self._waiting.pop(heappop(self._due)[2])(now)
