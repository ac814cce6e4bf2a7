"""HTTP traffic counters: requests per page and site, and response times.

The request counts are reported to a web server once a second. A resent report is not counted twice."""

import logging
import secrets
import time
from bisect import bisect_left
from collections import deque
from itertools import islice
from typing import Final

from dws.errors import DwsError, Unreachable
from dws.protocol.limits import RESPONSE_BOUNDS_S, VISITS_MAX_PAGES
from dws.protocol.messages import SITES_MAX, Counted, Visits
from dws.sdk.transport.asyncio_rpc import LoopCalls
from dws.sdk.transport.leader_rpc import LeaderCalls

#: The pages counted individually between two reports. Visits to further pages count only in the totals.
_PAGES_MAX: Final = 50_000
#: The maximum number of unacknowledged reports. While any is queued, new visits accumulate in the counters.
_WAITING_MAX: Final = _PAGES_MAX // VISITS_MAX_PAGES

#: The columns that follow the histogram buckets in each worker's row of doubles.
_SECONDS: Final = len(RESPONSE_BOUNDS_S) + 1
_FAILURES: Final = _SECONDS + 1
_COLUMNS: Final = _FAILURES + 1
ROW_BYTES: Final = 8 * _COLUMNS

_log = logging.getLogger("dws.http.reports")

_TIMEOUT_S: Final = 2.0
_REPORT_AFTER_S: Final = 1.0


class VisitCounter:
    def __init__(self, endpoint: bytes) -> None:
        """Create empty request counters. `endpoint` is a 16-byte ID, unique to this run of the process."""
        self.lag_s: float | None = None
        """How long requests wait for this process, if it is the web server's own HTTP process."""
        self._endpoint = endpoint
        self._number = 0
        self._waiting: deque[Visits] = deque()
        self._reset()

    def _reset(self) -> None:
        self.served = 0
        self.failed = 0
        self.bytes_sent = 0
        self.pages: dict[str, list[int]] = {}
        self.sites: dict[str, list[int]] = {}
        self.response = [0] * (len(RESPONSE_BOUNDS_S) + 1)
        self.response_s = 0.0
        self.damaged: dict[tuple[str, int], None] = {}
        """The (name, version) of pages found corrupt on disk, to be reported to the web server."""

    @property
    def is_empty(self) -> bool:
        return not (self.served or self.failed or self.sites or self.damaged or self._waiting)

    def visit(self, name: str, visits: int, size_bytes: int, demand: int = 0) -> None:
        """Count requests for a page and bytes sent. `demand` of them count towards hot-page replication."""
        self.served += visits
        self.bytes_sent += size_bytes
        self.visit_name(name, visits, size_bytes, demand)

    def visit_name(self, name: str, visits: int, size_bytes: int, demand: int = 0) -> None:
        """Count requests only for the list of the most visited pages, and not in the totals."""
        counted = self.pages.get(name)
        if counted is not None:
            counted[0] += visits
            counted[1] += size_bytes
            counted[2] += demand
        elif len(self.pages) < _PAGES_MAX:
            self.pages[name] = [visits, size_bytes, demand]

    def visit_site(self, site: str, visits: int, size_bytes: int) -> None:
        """Count requests for a site and bytes sent. `site` is its prefix, or "" for a page of no site."""
        counted = self.sites.get(site)
        if counted is not None:
            counted[0] += visits
            counted[1] += size_bytes
        elif site and len(self.sites) < SITES_MAX:
            self.sites[site] = [visits, size_bytes]

    def took(self, seconds: float) -> None:
        self.response[bisect_left(RESPONSE_BOUNDS_S, seconds)] += 1
        self.response_s += seconds

    def damage(self, name: str, version: int) -> None:
        # Pages that do not fit in this report are found again by later reads.
        if len(self.damaged) < VISITS_MAX_PAGES:
            self.damaged[name, version] = None

    def report(self) -> Visits:
        """Return the next request-count report to send: the same one until the web server confirms it."""
        if not self._waiting:
            self._build_reports()
        return self._waiting[0]

    def counted(self, report: Visits) -> bool:
        """Dequeue a request-count report that the web server has received. Return True if more are queued."""
        if self._waiting and self._waiting[0] is report:
            self._waiting.popleft()
        return bool(self._waiting)

    def _build_reports(self) -> None:
        """Move the request counters into queued reports of limited size, and restart counting from zero."""
        pages = iter(self.pages.items())
        sites = ((site, visits, size) for site, (visits, size) in self.sites.items())
        for _ in range(_WAITING_MAX):
            part, some_sites = list(islice(pages, VISITS_MAX_PAGES)), list(islice(sites, VISITS_MAX_PAGES))
            if self._waiting and not (part or some_sites):
                break
            self._number += 1
            visited = [(name, visits, size) for name, (visits, size, _) in part]
            demand = [(name, times) for name, (_, _, times) in part if times]
            report = Visits(self._endpoint, self._number, 0, 0, 0, visited, demand=demand, sites=some_sites)
            # Only the first report carries the totals for all pages.
            if not self._waiting:
                report.served, report.failed, report.bytes_sent = self.served, self.failed, self.bytes_sent
                report.response, report.response_s = self.response, self.response_s
                report.damaged, report.lag_s = list(self.damaged), self.lag_s
            self._waiting.append(report)
        self._reset()


class GatewayStats:
    """A cheap histogram of a gateway's response times, across all its workers.

    `table` is shared memory with ROW_BYTES per worker. Each worker writes only its own row, so no lock is
    needed. A restarted worker continues in the same row, so totals never decrease.
    """

    __slots__ = ("_own", "_table", "main_pid")

    def __init__(self, table: memoryview | None = None, worker: int = 0, main_pid: int = 0) -> None:
        self.main_pid = main_pid
        """The ancestor of all workers, or 0 if that is this process's parent."""
        self._table = (table or memoryview(bytearray(ROW_BYTES))).cast("d")
        self._own = self._table[worker * _COLUMNS : (worker + 1) * _COLUMNS]

    def observe(self, seconds: float) -> None:
        self._own[bisect_left(RESPONSE_BOUNDS_S, seconds)] += 1.0
        self._own[_SECONDS] += seconds

    def failed(self) -> None:
        """Count a request that failed for a reason other than a client error."""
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


class VisitReporter:
    """A sender of HTTP request counts to one web server. `number` is the server's ID, -1 until it replies."""

    def __init__(self, calls: LoopCalls, endpoint: str) -> None:
        self.endpoint = endpoint
        self.tally = VisitCounter(secrets.token_bytes(16))
        self.number = -1
        self.answered_at = float("-inf")
        self._calls = calls
        self._is_reporting = False

    def report(self) -> None:
        """Send the latest request counts to the web server, unless an earlier report awaits its reply."""
        if self._is_reporting:
            return
        report = self.tally.report()

        def on_reply(reply: object) -> None:
            self._is_reporting = False
            if isinstance(reply, Counted):
                self.answered_at = time.monotonic()
                self.number = reply.number
                if self.tally.counted(report):
                    self.report()
            elif isinstance(reply, DwsError) and not isinstance(reply, Unreachable):
                _log.warning("the web server rejected a visit report: %s", reply)

        try:
            self._calls.call(self.endpoint, report, _TIMEOUT_S, on_reply)
            self._is_reporting = True
        except Unreachable as error:
            _log.warning("cannot report visits: %s", error)


class VisitReporters:
    """Reports to each web server the requests for its pages that a gateway has answered without it."""

    def __init__(self, calls: LeaderCalls) -> None:
        self._calls = calls
        self._reporters: dict[int, VisitReporter] = {}
        self._is_scheduled = False

    def tally_for(self, server: int) -> VisitCounter | None:
        """Return the counters that are reported to a web server, or None if its address is unknown."""
        if (reporter := self._reporters.get(server)) is None:
            if (known := self._calls.directory.servers.get(server)) is None:
                return None
            reporter = self._reporters[server] = VisitReporter(self._calls, known.endpoint)
        self._schedule()
        return reporter.tally

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._calls.loop.call_later(_REPORT_AFTER_S, self._report)

    def _report(self) -> None:
        self._is_scheduled, servers = False, self._calls.directory.servers
        for number, reporter in self._reporters.items():
            if number in servers:
                # The server may have restarted at another address.
                reporter.endpoint = servers[number].endpoint
            if not reporter.tally.is_empty:
                reporter.report()
                self._schedule()
