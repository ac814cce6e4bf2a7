"""A web server's load statistics: pages served, response times, the most visited pages and sites' traffic."""

import heapq
from array import array
from bisect import bisect_left
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from math import inf
from typing import Final

from dws.protocol.limits import DELAY_MAX_S, RESPONSE_BOUNDS_S
from dws.protocol.messages import SITES_MAX, TRAFFIC_ROWS_MAX, Traffic, TrafficQuery, Visits
from dws.protocol.traffic import DAY_S, DAYS, INTERVAL_S, first_start

#: The maximum number of pages tracked per period. Visits to further pages count only in the totals.
_PAGES_MAX: Final = 200_000
#: The decay of the service time average at each heartbeat, which gives a window of about ten heartbeats.
_AGING: Final = 0.9
#: The number of HTTP endpoint processes whose last report number is kept, to detect duplicate reports.
_REPORTERS_MAX: Final = 1024
#: The HTTP process reports every second. A longer silence than this counts as lag, because it may hang.
_HTTP_SILENT_S: Final = 1.5

#: A row's counts stop here, so that the sum of a site's rows fits in a message.
_COUNT_MAX: Final = 2**53

#: The three columns of each site's rows, with the most recently visited site last.
SavedTraffic = dict[str, tuple[bytes, bytes, bytes]]


class HttpLag:
    """The time that a request waits for a web server's HTTP process. It is 0 without such a process."""

    def __init__(self) -> None:
        self._lag_s = 0.0
        self._silent_at = inf

    def reported(self, lag_s: float, now: float) -> None:
        self._lag_s, self._silent_at = lag_s, now + _HTTP_SILENT_S

    def lag_s(self, now: float) -> float:
        return min(DELAY_MAX_S, max(self._lag_s, now - self._silent_at))


class LoadStats:
    def __init__(self, period_s: float, now: float) -> None:
        self.period_s = period_s
        self.period_began = now
        self.pages: dict[str, list[int]] = {}  # name → [visits, bytes, demand], in this period
        self.pages_last: dict[str, list[int]] = {}
        self.visits = 0
        self.visits_last = 0
        self.served = 0
        self.served_by_http = 0
        """How many of the served pages were served by this web server's HTTP process."""
        self.failed = 0
        self.bytes_sent = 0
        #: A histogram of response times, with one bucket per RESPONSE_BOUNDS_S entry and one for overflow.
        self.response = [0] * (len(RESPONSE_BOUNDS_S) + 1)
        self.response_s = 0.0
        """The sum of all response times."""
        self._sites: OrderedDict[str, tuple[int, int]] = OrderedDict()
        """The requests and bytes of each site since the start, with the most recently visited site last."""
        self.traffic = TrafficHistory()
        self._reported: OrderedDict[bytes, int] = OrderedDict()
        self._busy_s = 0.0
        self._busy_pages = 0.0
        self.waiting = 0

    def visit(self, name: str, size_bytes: int, is_first: bool = True) -> None:
        """Count a served page or chunk. Only a page's first chunk adds to its popularity. This is a hot path.
        """
        self.served += 1
        self.visits += 1
        self.bytes_sent += size_bytes
        counted = self.pages.get(name)
        if counted is not None:
            counted[0] += 1
            counted[1] += size_bytes
            counted[2] += is_first
        elif len(self.pages) < _PAGES_MAX:
            self.pages[name] = [1, size_bytes, int(is_first)]

    def piece(self, name: str, size_bytes: int) -> None:
        """Count the bytes sent for a read that starts inside a chunk. It is not a new visit to the page."""
        self.bytes_sent += size_bytes
        counted = self.pages.get(name)
        if counted is not None:
            counted[1] += size_bytes

    def copied(self, size_bytes: int, *, starts_chunk: bool = True) -> None:
        """Count data that another web server read. It is work for this server, but not a visit."""
        self.served += starts_chunk
        self.bytes_sent += size_bytes

    def report(self, visits: Visits) -> None:
        """Add the traffic statistics that the server's HTTP process reported, ignoring duplicate reports."""
        if visits.number <= self._reported.get(visits.endpoint, 0):
            return
        self._reported[visits.endpoint] = visits.number
        self._reported.move_to_end(visits.endpoint)
        if len(self._reported) > _REPORTERS_MAX:
            self._reported.popitem(last=False)
        self.served += visits.served
        self.served_by_http += visits.served
        self.visits += visits.served
        self.failed += visits.failed
        self.bytes_sent += visits.bytes_sent
        for bucket, count in enumerate(visits.response):
            self.response[bucket] += count
        self.response_s += visits.response_s
        for name, times, size_bytes in visits.pages:
            counted = self.pages.get(name)
            if counted is not None:
                counted[0] += times
                counted[1] += size_bytes
            elif len(self.pages) < _PAGES_MAX:
                self.pages[name] = [times, size_bytes, 0]
        for name, times in visits.demand:
            if name in self.pages:
                self.pages[name][2] += times
        for site, times, size_bytes in visits.sites:
            self.traffic.add(site, times, size_bytes)
            times_before, bytes_before = self._sites.pop(site, (0, 0))
            self._sites[site] = times_before + times, bytes_before + size_bytes
            if len(self._sites) > SITES_MAX:
                self._sites.popitem(last=False)

    def sites(self) -> list[tuple[str, int, int]]:
        """Return (prefix, requests, bytes) for each site that HTTP processes have reported to this server."""
        return [(site, times, size_bytes) for site, (times, size_bytes) in self._sites.items()]

    def tallies(self) -> tuple[float, ...]:
        """Return the traffic and load counters, so that `--record` can save them for replay."""
        return (
            self.visits, self.served, self.served_by_http, self.failed, self.bytes_sent,
            self.waiting, self._busy_s, self._busy_pages,
        )  # fmt: skip

    def set_tallies(self, tallies: Sequence[float]) -> None:
        """During a replay, restore the traffic and load counters that `tallies` returned for recording."""
        counts = [int(each) for each in tallies[:6]]
        self.visits, self.served, self.served_by_http, self.failed, self.bytes_sent, self.waiting = counts
        self._busy_s, self._busy_pages = tallies[6:]

    @property
    def served_here(self) -> int:
        return self.served - self.served_by_http

    def round(self, requests: int, pages: int, busy_s: float) -> None:
        """Record one event loop iteration: the requests waiting, the pages served and the time taken."""
        self.waiting = requests
        # The iteration's duration is an upper limit on each page's response time.
        self.took(pages, busy_s)

    def took(self, pages: int, response_s: float, parallel: int = 1) -> None:
        """Record the response time of pages, during which the server worked on `parallel` such requests."""
        if pages:
            self._busy_s += response_s / parallel
            self._busy_pages += pages
            self.response[bisect_left(RESPONSE_BOUNDS_S, response_s)] += pages
            self.response_s += response_s * pages

    def sample(self) -> tuple[int, float]:
        """Return the number of waiting requests and the mean seconds per page. Call this once per heartbeat.

        The mean is weighted by pages, not loop iterations. Otherwise one iteration that was descheduled would
        outweigh hundreds of pages and distort load balancing.
        """
        waiting, self.waiting = self.waiting, 0
        service_s = self._busy_s / self._busy_pages if self._busy_pages else 0.0
        self._busy_s *= _AGING
        self._busy_pages *= _AGING
        return waiting, service_s

    def turn(self, now: float) -> bool:
        """Start a new statistics period if the current one is over. Return True if a new one started."""
        if now - self.period_began < self.period_s:
            return False
        self.pages_last, self.pages = self.pages, {}
        self.visits_last, self.visits = self.visits, 0
        # Keep periods aligned, even if this call is late.
        self.period_began = now - (now - self.period_began) % self.period_s
        return True

    def left_s(self, now: float) -> float:
        return max(0.0, self.period_began + self.period_s - now)

    def hot(self, top: int, last: bool = False) -> list[tuple[str, int, int]]:
        """Return (name, visits, bytes) for the most visited pages of this period, or of the `last` one."""
        pages = self.pages_last if last else self.pages
        most = heapq.nlargest(top, pages.items(), key=lambda item: item[1][0])
        return [(name, visits, size_bytes) for name, (visits, size_bytes, _) in most]

    def demand(self, top: int, now: float) -> list[tuple[str, int]]:
        """Return the most requested pages of the last `period_s` seconds, with their request counts."""
        periods = (self.pages, 1.0), (self.pages_last, self.left_s(now) / self.period_s)
        visits: Counter[str] = Counter()
        for pages, part in periods:
            for name, counted in heapq.nlargest(top, pages.items(), key=lambda item: item[1][2]):
                visits[name] += int(counted[2] * part)
        return (+visits).most_common(top)


class _Series:
    """A site's rows, sorted by time. Each covers one interval, or one UTC day once rows have been merged.

    A row has the time of its first request. So the rows from a given time on contain no earlier request.
    """

    def __init__(self, columns: Iterable[bytes] = (b"", b"", b"")) -> None:
        self.times, self.requests, self.sent_bytes = (array("Q", column) for column in columns)

    def add(self, at: int, requests: int, size_bytes: int, period_s: int = INTERVAL_S) -> None:
        start = at - at % period_s
        row = bisect_left(self.times, start)
        if row == len(self.times) or self.times[row] >= start + period_s:
            self.times.insert(row, at)
            self.requests.insert(row, 0)
            self.sent_bytes.insert(row, 0)
        self.requests[row] = min(self.requests[row] + requests, _COUNT_MAX)
        self.sent_bytes[row] = min(self.sent_bytes[row] + size_bytes, _COUNT_MAX)

    def span(self, now: int, since: float = 0.0) -> slice:
        """Return the range of the last month's rows. Rows far in the future come from a wrong clock."""
        start = max(since, first_start(now, DAY_S, DAYS))
        return slice(bisect_left(self.times, start), bisect_left(self.times, now + DAY_S))

    def rows(self, span: slice) -> Iterator[tuple[int, int, int]]:
        return zip(self.times[span], self.requests[span], self.sent_bytes[span], strict=True)

    def merged(self, now: int) -> "_Series":
        """Return the last month's rows, with one row per day for those outside the last 24 hours."""
        merged, span = _Series(), self.span(now)
        # If only the newest row lies in the last month, the clock may be wrong, so drop just the first row.
        for at, requests, size_bytes in self.rows(span if span.stop - span.start > 1 else slice(1, None)):
            merged.add(at, requests, size_bytes, INTERVAL_S if now - DAY_S < at <= now else DAY_S)
        return merged


class TrafficHistory:
    """The requests and sent bytes of up to SITES_MAX sites during the last month.

    Beyond that number, the site that was idle longest is forgotten.

    The process that answers an HTTP request reports it to exactly one web server. A site's total traffic is
    therefore the sum of the counts of all web servers.

    Attributes:
        now: The Unix time, which the I/O layer keeps current.
        changes: A number that grows whenever there is something new to save.
    """

    def __init__(self) -> None:
        self.now = 0
        self.changes = 0
        self._sites: OrderedDict[str, _Series] = OrderedDict()

    def add(self, site: str, requests: int, size_bytes: int) -> None:
        series = self._sites.pop(site, None) or _Series()
        series.add(self.now, requests, size_bytes)
        self._sites[site] = series.merged(self.now) if len(series.times) > TRAFFIC_ROWS_MAX else series
        if len(self._sites) > SITES_MAX:
            self._sites.popitem(last=False)
        self.changes += 1

    def answer(self, query: TrafficQuery) -> Traffic:
        traffic, since = Traffic([], []), dict(query.since)
        for site, series in self._sites.items():
            if site.startswith(query.prefix):
                span = series.span(self.now, since.get(site[1:].partition("/")[0], 0.0))
                traffic.totals.append((site, sum(series.requests[span]), sum(series.sent_bytes[span])))
                if site == query.prefix:
                    traffic.rows += series.rows(span)
        return traffic

    def saved(self) -> SavedTraffic:
        """Return a copy for `restore`, without the sites that have been idle for a month."""
        start = first_start(self.now, DAY_S, DAYS)
        return {
            site: (series.times.tobytes(), series.requests.tobytes(), series.sent_bytes.tobytes())
            for site, series in self._sites.items()
            if series.times[-1] >= start
        }

    def restore(self, saved: SavedTraffic) -> None:
        self._sites = OrderedDict((site, _Series(columns)) for site, columns in saved.items())
