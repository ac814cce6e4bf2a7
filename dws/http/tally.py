"""What an endpoint served since its last report, with reports not yet counted; what redirects took a gateway.

What lives here: counting, and cutting what was counted into messages that fit.
What must not: sending them (endpoint.py), and clocks.
"""

from bisect import bisect_left
from collections import deque
from itertools import islice
from typing import Final

from dws.limits import RESPONSE_BOUNDS_S, VISITS_MAX_PAGES
from dws.messages import Visits

#: Pages counted one by one between two reports; visits to further pages count in the totals only.
_PAGES_MAX: Final = 50_000
#: Reports that wait to be counted while the web server does not answer; then counts gather instead.
_WAITING_MAX: Final = _PAGES_MAX // VISITS_MAX_PAGES

#: Columns of a worker's row of doubles, behind the histogram's buckets.
_SECONDS: Final = len(RESPONSE_BOUNDS_S) + 1
_FAILURES: Final = _SECONDS + 1
_COLUMNS: Final = _FAILURES + 1
ROW_BYTES: Final = 8 * _COLUMNS


class Tally:
    def __init__(self, endpoint: bytes) -> None:
        """endpoint: 16 bytes that stand for this life of the process."""
        self.served = 0
        self.failed = 0
        self.bytes_sent = 0
        self.pages: dict[str, list[int]] = {}
        self.response = [0] * (len(RESPONSE_BOUNDS_S) + 1)
        self.response_s = 0.0
        self.damaged: dict[tuple[str, int], None] = {}
        """Pages whose bytes were wrong; more than one report holds are met again by the next reader."""
        self._endpoint = endpoint
        self._number = 0
        self._waiting: deque[Visits] = deque()

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to tell."""
        return not (self.served or self.failed or self.damaged or self._waiting)

    def visit(self, name: str, visits: int, size_bytes: int, demand: int = 0) -> None:
        """A page was answered so many times, with so many bytes in all. demand: true visits among them."""
        self.served += visits
        self.bytes_sent += size_bytes
        counted = self.pages.get(name)
        if counted is not None:
            counted[0] += visits
            counted[1] += size_bytes
            counted[2] += demand
        elif len(self.pages) < _PAGES_MAX:
            self.pages[name] = [visits, size_bytes, demand]

    def took(self, seconds: float) -> None:
        self.response[bisect_left(RESPONSE_BOUNDS_S, seconds)] += 1
        self.response_s += seconds

    def damage(self, name: str, version: int) -> None:
        if len(self.damaged) < VISITS_MAX_PAGES:
            self.damaged[name, version] = None

    def report(self) -> Visits:
        """What is to be told now: the oldest report that was not counted, or all that came since."""
        if not self._waiting:
            self._cut()
        return self._waiting[0]

    def counted(self, report: Visits) -> bool:
        """The report was counted: whether more of them wait."""
        if self._waiting and self._waiting[0] is report:
            self._waiting.popleft()
        return bool(self._waiting)

    def _cut(self) -> None:
        """Totals go with the first part, the pages over as many as it takes."""
        pages = iter(self.pages.items())
        for _ in range(_WAITING_MAX):
            part = list(islice(pages, VISITS_MAX_PAGES))
            if self._waiting and not part:
                break
            self._number += 1
            visited = [(name, visits, size) for name, (visits, size, _) in part]
            demand = [(name, times) for name, (_, _, times) in part if times]
            report = Visits(self._endpoint, self._number, 0, 0, 0, visited, demand=demand)
            if not self._waiting:
                report.served, report.failed, report.bytes_sent = self.served, self.failed, self.bytes_sent
                report.response, report.response_s = self.response, self.response_s
                report.damaged = list(self.damaged)
            self._waiting.append(report)
        self.served = self.failed = self.bytes_sent = 0
        self.pages = {}
        self.damaged = {}
        self.response = [0] * len(self.response)
        self.response_s = 0.0


class Redirects:
    """How long this gateway's redirects took, of all its workers. Called for each one: cheap.

    table: memory that the workers share, ROW_BYTES for each. Each writes its own row alone, so there is no
    lock, and a successor counts on where its worker ended, so no sum ever falls.
    """

    __slots__ = ("_own", "_table")

    def __init__(self, table: memoryview | None = None, worker: int = 0) -> None:
        self._table = (table or memoryview(bytearray(ROW_BYTES))).cast("d")
        self._own = self._table[worker * _COLUMNS : (worker + 1) * _COLUMNS]

    def observe(self, seconds: float) -> None:
        self._own[bisect_left(RESPONSE_BOUNDS_S, seconds)] += 1.0
        self._own[_SECONDS] += seconds

    def failed(self) -> None:
        """No redirect could be given, for a reason that is not the client's."""
        self._own[_FAILURES] += 1.0

    @property
    def workers(self) -> int:
        return len(self._table) // _COLUMNS

    @property
    def counts(self) -> list[int]:
        return [int(self._sum(bucket)) for bucket in range(_SECONDS)]

    @property
    def total_s(self) -> float:
        return self._sum(_SECONDS)

    @property
    def failures(self) -> int:
        return int(self._sum(_FAILURES))

    def _sum(self, column: int) -> float:
        return sum(self._table[column::_COLUMNS])
