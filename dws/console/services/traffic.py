"""The traffic of each site over time, derived from the web servers' running totals. It does no I/O."""

from array import array
from collections.abc import Collection, Iterable
from typing import Final

from msgspec import Struct

INTERVAL_S: Final = 300
INTERVALS: Final = 24 * 3600 // INTERVAL_S
#: Each takes about 5 KB. Beyond this number, the site that has been idle longest is forgotten.
SITES_MAX: Final = 10_000


class TrafficInterval(Struct):
    """The requests for a site in the INTERVAL_S seconds from the Unix time `at`."""

    at: int
    requests: int
    sent_bytes: int


class _Series:
    """The requests and bytes of the INTERVALS intervals that end with the one numbered `last`."""

    def __init__(self, last: int) -> None:
        self.last = last
        self.requests = array("Q", [0]) * INTERVALS
        self.sent_bytes = array("Q", [0]) * INTERVALS

    def advance(self, number: int) -> None:
        for skipped in range(max(self.last, number - INTERVALS) + 1, number + 1):
            self.requests[skipped % INTERVALS] = self.sent_bytes[skipped % INTERVALS] = 0
        self.last = max(self.last, number)


class TrafficHistory:
    """The last day's traffic by site, from the Unix time `started_at` on."""

    def __init__(self, started_at: float) -> None:
        self._first = int(started_at // INTERVAL_S)
        self._totals: dict[int, dict[str, tuple[int, int]]] = {}
        self._series: dict[str, _Series] = {}

    def add(self, server: int, totals: Iterable[tuple[str, int, int]], now: float) -> None:
        """Take a server's (site, requests, bytes) since its start. Its first report is only the baseline."""
        before = self._totals.get(server)
        self._totals[server] = after = {site: (requests, size) for site, requests, size in totals}
        if before is None:
            return
        for site, (requests, size) in after.items():
            old_requests, old_size = before.get(site, (0, 0))
            # A total that has shrunk belongs to a restarted server.
            if requests >= old_requests and size >= old_size:
                requests, size = requests - old_requests, size - old_size
            if requests or size:
                self._count(site, requests, size, int(now // INTERVAL_S))

    def keep_servers(self, servers: Collection[int]) -> None:
        self._totals = {server: totals for server, totals in self._totals.items() if server in servers}

    def of(self, site: str, now: float) -> list[TrafficInterval]:
        """Return a site's intervals, oldest first. The last one has not ended yet."""
        last = int(now // INTERVAL_S)
        series = self._series[site] if site in self._series else _Series(last)
        series.advance(last)
        return [
            TrafficInterval(
                it * INTERVAL_S, series.requests[it % INTERVALS], series.sent_bytes[it % INTERVALS]
            )
            for it in range(max(min(self._first, series.last), series.last - INTERVALS + 1), series.last + 1)
        ]

    def _count(self, site: str, requests: int, size_bytes: int, number: int) -> None:
        # Inserting it again keeps the sites in the order of their last traffic.
        series = self._series[site] = self._series.pop(site) if site in self._series else _Series(number)
        series.advance(number)
        series.requests[series.last % INTERVALS] += requests
        series.sent_bytes[series.last % INTERVALS] += size_bytes
        if len(self._series) > SITES_MAX:
            del self._series[next(iter(self._series))]
