"""A per-page write queue: concurrent puts of the same page run one after another.

Without it, N concurrent puts of a page cost N² messages, because after each commit the balancer asks all
remaining writers to confirm their write. The queue is only an optimization: a put of several pages waits only
in the queue of the first one, and any put starts anyway once half of its timeout has passed.
"""

from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from math import inf

from dws.client.batching.caller import Caller

#: Called with the current time when a queued put may start.
Start = Callable[[float], None]


class WriteQueue:
    def __init__(self) -> None:
        self._queues: dict[str, dict[Caller, None]] = {}
        """Maps a page name to its running and queued puts, in arrival order."""
        self._waiting: dict[Caller, Start] = {}
        self._due: list[tuple[float, int, Caller]] = []
        self._serial = count()

    def enter(self, caller: Caller, start: Start, now: float) -> None:
        queue = self._queues.setdefault(caller.names[0], {})
        queue[caller] = None
        if len(queue) == 1:
            start(now)
        else:
            self._waiting[caller] = start
            wait_s = min(caller.patience_s, caller.deadline - now) / 2
            heappush(self._due, (now + wait_s, next(self._serial), caller))

    def leave(self, caller: Caller) -> None:
        """Remove a finished or cancelled put, and schedule the next put of the same page."""
        queue = self._queues[caller.names[0]]
        del queue[caller]
        self._waiting.pop(caller, None)
        if queue:
            first = next(iter(queue))
            heappush(self._due, (first.began, next(self._serial), first))
        else:
            del self._queues[caller.names[0]]

    def wake_at(self) -> float:
        while self._due and self._due[0][2] not in self._waiting:
            heappop(self._due)
        return self._due[0][0] if self._due else inf

    def tick(self, now: float) -> None:
        while now >= self.wake_at():
            self._waiting.pop(heappop(self._due)[2])(now)
