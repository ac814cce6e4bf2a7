"""What a page takes while the servers' lines are full.

What lives here: when they are, and one pace for all servers. What must not: loads (load.py).

A full line shows in none of a server's own figures, but probes wait behind its pages. If a lookup were still
charged microseconds, all readers would go to whichever server was probed quickest, until the next probe, and
the other lines would be idle. One server alone that answers late sets no pace: it is rightly avoided.
"""

from math import inf
from typing import Final

#: A line that was found full counts for so long: longer than a crowd takes from one server to the next.
_FULL_S: Final = 10.0
#: What earlier beats weigh after one more.
_KEPT: Final = 0.9


class Congestion:
    def __init__(self) -> None:
        self._last = 0, -inf  # the server that was found full last, and when
        self._until = -inf
        self._took_s = self._served = 0.0

    def heard(self, number: int, served: int, took_s: float, queue_s: float, now: float) -> None:
        """A server served so many pages in took_s, and its probes wait for queue_s. Its line is full if that
        is longer than from one page to the next."""
        if served <= 0 or queue_s <= took_s / served:
            return
        last, last_at = self._last
        if now > last_at + _FULL_S:
            self._took_s = self._served = 0.0
        elif number != last:
            self._until = last_at + _FULL_S
        self._last = number, now
        self._took_s = _KEPT * self._took_s + took_s
        self._served = _KEPT * self._served + served

    def per_page_s(self, now: float) -> float:
        """0 unless two lines were full lately."""
        return self._took_s / self._served if now < self._until else 0.0
