"""A web server's counts of each site's requests and sent bytes during the last month.

The process that answers an HTTP request reports it to exactly one web server. A site's total traffic is
therefore the sum of the counts of all web servers.
"""

from array import array
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from typing import Final

from dws.protocol.messages import SITES_MAX, TRAFFIC_ROWS_MAX, Traffic, TrafficQuery
from dws.protocol.traffic import DAY_S, DAYS, INTERVAL_S, first_start

#: A row's counts stop here, so that the sum of a site's rows fits in a message.
_COUNT_MAX: Final = 2**53

#: The three columns of each site's rows, with the most recently visited site last.
SavedTraffic = dict[str, tuple[bytes, bytes, bytes]]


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
    """The traffic of up to SITES_MAX sites. Beyond that, the site that was idle longest is forgotten.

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
