"""A queueing model of web servers, which reports their load to the balancer's production load tracker.

- Each server is one FIFO queue with `workers` workers. A request is for one page and has its own service
  time.
- Each server sends a heartbeat every beat_s, at its own offset. It reports the pages served so far, the
  current queue length, and the mean service time from the production load statistics. The balancer learns
  nothing between heartbeats, so its data is as stale as in a real cluster.
- A probe every probe_s queues like a request. Its round-trip time is RTT_S plus that wait.
- Otherwise the network has no latency, because a constant delay would shift all results equally.
"""

from array import array
from collections import deque
from heapq import heapreplace
from typing import Final

from dws.balancer.balancer import TICK_S
from dws.balancer.members.load import LoadTracker
from dws.protocol.config import Config
from dws.protocol.messages import Beat
from dws.webserver.load_stats import LoadStats
from patterns.sim.clock import Clock

#: The round-trip time of a probe to an idle server.
RTT_S: Final = 0.5e-3
_FREE_BYTES: Final = 1 << 50


class _Server:
    __slots__ = ("begins", "book", "ends", "free_at", "serving", "stored_bytes", "stored_pages")

    def __init__(self, workers: int, period_s: float) -> None:
        self.free_at = [0.0] * workers  # a heap of the times at which each worker becomes free
        # Requests that had not started at the last heartbeat, in start order.
        self.begins: deque[float] = deque()
        self.ends: deque[float] = deque()
        self.serving: list[tuple[float, float]] = []  # (begin, end) of the requests in progress
        self.book = LoadStats(period_s, 0.0)
        self.stored_pages = 0
        self.stored_bytes = 0


class ServerQueues:
    """Web servers modelled as queues, which report their load to the balancer's load tracker.

    `phases` holds each server's timer offset, as a fraction of the timer's period.
    """

    def __init__(self, workers: int, loads: LoadTracker, config: Config, phases: list[float]) -> None:
        self.workers = workers
        self.clock = Clock()
        self._loads = loads
        self._config = config
        self._servers = [_Server(workers, config.period_s) for _ in phases]
        for number, phase in enumerate(phases):
            loads.add(number)
            loads.open(number, True, 0.0)
            self._beat(number)
            self.clock.at(phase * config.beat_s, self._beat_on, number)
            self.clock.at(phase * config.probe_s, self._probe_on, number)
        self.clock.at(TICK_S, self._tick_on)

    def holds(self, number: int, pages: int, size_bytes: int) -> None:
        """Add stored pages to a server. Its later heartbeats include them."""
        server = self._servers[number]
        server.stored_pages += pages
        server.stored_bytes += size_bytes

    def serve(self, number: int, at: float, service_s: float) -> float:
        """Queue a request on a server, and return how long it waits before a worker starts it."""
        server = self._servers[number]
        free = server.free_at
        begin = free[0] if free[0] > at else at
        end = begin + service_s
        heapreplace(free, end)
        server.begins.append(begin)
        server.ends.append(end)
        return begin - at

    def backlog_s(self, number: int, at: float) -> float:
        """Return how long a request that arrives at time `at` would wait on this server."""
        return max(0.0, self._servers[number].free_at[0] - at)

    def _beat_on(self, number: int) -> None:
        self._beat(number)
        self.clock.after(self._config.beat_s, self._beat_on, number)

    def _beat(self, number: int) -> None:
        """Update a server's load statistics and send its heartbeat, as the production WebServer does."""
        server, now = self._servers[number], self.clock.now
        book = server.book
        served, busy_s = self._settle(server, now)
        book.served += served
        book.visits += served
        book.round(len(server.ends) + len(server.serving), served, busy_s)
        book.turn(now)
        waiting, service_s = book.sample()
        self._loads.beat(
            number,
            Beat(
                number=0, sums_digest=0, served=book.served, failed=0, waiting=waiting, service_s=service_s,
                workers=self.workers, bytes_stored=server.stored_bytes, bytes_free=_FREE_BYTES,
                pages=server.stored_pages, visits=book.visits, visits_last=book.visits_last,
                period_left_s=book.left_s(now), cpu_share=0.0, bytes_sent=0, last_write_age_s=-1.0,
                last_read_age_s=-1.0,
            ),
            now,
        )  # fmt: skip

    def _settle(self, server: _Server, now: float) -> tuple[int, float]:
        """Return the number of requests completed since the last heartbeat, and their total service time."""
        begins, ends, serving = server.begins, server.ends, server.serving
        while begins and begins[0] <= now:
            serving.append((begins.popleft(), ends.popleft()))
        done = [end - begin for begin, end in serving if end <= now]
        server.serving = [each for each in serving if each[1] > now]
        return len(done), sum(done)

    def _tick_on(self) -> None:
        """Update the balancer's estimates of server load periodically, as a real balancer does."""
        self._loads.settle(self.clock.now)
        self.clock.after(TICK_S, self._tick_on)

    def _probe_on(self, number: int) -> None:
        self._loads.probed(number, RTT_S + self.backlog_s(number, self.clock.now))
        self.clock.after(self._config.probe_s, self._probe_on, number)


def percentile(sorted_values: "array[float]", share: float) -> float:
    """Return the percentile `share` (0 to 1) of values sorted in ascending order, or 0 if there are none."""
    if not sorted_values:
        return 0.0
    return sorted_values[min(len(sorted_values) - 1, int(share * len(sorted_values)))]
