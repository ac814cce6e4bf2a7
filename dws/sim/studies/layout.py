"""Models page placement and repair time for a what-if study, using the balancer's own choice of servers.

Pages are uploaded in batches of `batch` pages, and a whole batch is stored on the same servers. After servers
are lost, under-replicated pages are copied from live replicas to servers chosen as for an upload. The
balancer's repair limits apply: bytes per job, concurrent jobs to and from each server, and total bytes per
second. A server sends and receives up to copy_rate_bytes per second, and less while it is busy with reads.
"""

from collections import Counter
from heapq import heappop, heappush
from random import Random
from typing import Final

from msgspec import Struct

from dws.balancer.members.load import LoadTracker
from dws.balancer.members.policy import choose_targets
from dws.protocol.config import Config
from dws.sim.studies.demand import Progress

#: Even a server that is saturated with reads gives this share of its bandwidth to repair, because its writer
#: thread and its event loop alternate.
_COPY_SHARE_MIN: Final = 0.1
_JOB_PAGES: Final = 256


class PlacedBatch(Struct, gc=False):
    """A batch of pages that are stored on the same servers."""

    pages: int
    holders: tuple[int, ...]  # in ascending order, as in the catalog


class RepairResult(Struct):
    """The result of repairing a server loss. `seconds` runs from the loss until the last replica is copied.
    """

    servers: int
    pages_short: int  # pages that lost a replica but kept at least one
    pages_gone: int  # pages that lost all replicas
    bytes_copied: int
    detected_s: float
    seconds: float


def place(
    servers: int, pages: int, batch: int, page_bytes: int, config: Config, rng: Random, progress: Progress
) -> list[PlacedBatch]:
    """Place all pages on empty servers, one batch at a time, and return the placement."""
    loads = LoadTracker(config)
    numbers = list(range(servers))
    for number in numbers:
        loads.add(number)
        loads.open(number, True, 0.0)
    placed: list[PlacedBatch] = []
    for first in range(0, pages, batch):
        count = min(batch, pages - first)
        holders = choose_targets(loads.upload(numbers), config.copies, rng)
        for number in holders:
            loads.reserve(number, count * page_bytes)
        placed.append(PlacedBatch(count, tuple(sorted(holders))))
        if len(placed) % 100 == 0:
            progress("placing pages", first / pages)
    return placed


def repair(
    placed: list[PlacedBatch],
    lost: set[int],
    loads: LoadTracker,
    busy: list[float],
    page_bytes: int,
    copy_rate_bytes: float,
    config: Config,
    rng: Random,
) -> RepairResult:
    """Model the repair after the `lost` servers fail. `busy` is each server's share of time spent on reads.
    """
    affected = [each for each in placed if not lost.isdisjoint(each.holders)]
    short = [each for each in affected if not lost.issuperset(each.holders)]
    rates = [copy_rate_bytes * max(_COPY_SHARE_MIN, 1 - share) for share in busy]
    work = _RepairModel(lost, loads, rates, config, rng)
    # Repair the pages with the fewest remaining replicas first.
    for each in sorted(short, key=lambda each: len(lost.intersection(each.holders)), reverse=True):
        work.add(each, page_bytes)
    seconds = work.run()
    return RepairResult(
        servers=len(lost),
        pages_short=sum(each.pages for each in short),
        pages_gone=sum(each.pages for each in affected) - sum(each.pages for each in short),
        bytes_copied=work.bytes_copied,
        detected_s=config.down_dead_s,
        seconds=config.down_dead_s + config.repair_after_s + seconds,
    )


class _UnderReplicated(Struct):
    """A batch of under-replicated pages that are stored on the same servers."""

    holders: list[int]  # live servers only
    jobs: list[int]  # the size of each copy job, in bytes


class _RepairModel:
    """A model of the copy jobs of one repair, with the same limits as the balancer's repair."""

    def __init__(
        self, lost: set[int], loads: LoadTracker, rates: list[float], config: Config, rng: Random
    ) -> None:
        self.bytes_copied = 0
        self._lost = lost
        self._live = [number for number in loads.servers if number not in lost]
        self._loads = loads
        self._rates = rates
        self._config = config
        self._rng = rng
        self._waiting: list[_UnderReplicated] = []
        self._sending = Counter[int]()  # running jobs, by source server
        self._receiving = Counter[int]()  # running jobs, by target server
        self._sent_at = [0.0] * len(rates)  # when each server finishes sending its assigned jobs
        self._received_at = [0.0] * len(rates)
        self._running: list[tuple[float, int, int]] = []  # a heap: (done at, source, target)

    def add(self, placed: PlacedBatch, page_bytes: int) -> None:
        """Queue the modelled copy jobs that restore the lost replicas of a batch of pages."""
        holders = [number for number in placed.holders if number not in self._lost]
        missing_copies = min(self._config.copies, len(self._live)) - len(holders)
        pages_per_job = max(1, min(_JOB_PAGES, self._config.repair_job_bytes // page_bytes))
        whole, rest = divmod(placed.pages, pages_per_job)
        jobs = ([pages_per_job * page_bytes] * whole + [rest * page_bytes] * (rest > 0)) * missing_copies
        if jobs:
            self._waiting.append(_UnderReplicated(holders, jobs))

    def run(self) -> float:
        """Run all copy jobs and return the total time in seconds."""
        now = 0.0
        while self._waiting or self._running:
            rate_free_at = self.bytes_copied / self._config.repair_bytes_s
            if self._waiting and now >= rate_free_at and self._start_next_job(now):
                continue
            if self._running and (now >= rate_free_at or self._running[0][0] <= rate_free_at):
                now, source, target = heappop(self._running)
                self._sending[source] -= 1
                self._receiving[target] -= 1
            else:
                now = rate_free_at
        return now

    def _start_next_job(self, now: float) -> bool:
        """Start the first copy job whose source and target are below their job limit. Return False if none.
        """
        most = self._config.repair_jobs
        free = [number for number in self._live if self._receiving[number] < most]
        for index, short in enumerate(self._waiting):
            sources = [number for number in short.holders if self._sending[number] < most]
            targets = [number for number in free if number not in short.holders]
            if sources and targets:
                source = min(sources, key=lambda number: (self._sending[number], self._sent_at[number]))
                target = choose_targets(self._loads.upload(targets), 1, self._rng)[0]
                self._begin(short.jobs.pop(), source, target, now)
                if not short.jobs:
                    del self._waiting[index]
                return True
        return False

    def _begin(self, size_bytes: int, source: int, target: int, now: float) -> None:
        self._loads.reserve(target, size_bytes)
        self.bytes_copied += size_bytes
        sent_at = max(self._sent_at[source], now) + size_bytes / self._rates[source]
        received_at = max(self._received_at[target], now) + size_bytes / self._rates[target]
        self._sent_at[source] = sent_at
        self._received_at[target] = done_at = max(sent_at, received_at)
        self._sending[source] += 1
        self._receiving[target] += 1
        heappush(self._running, (done_at, source, target))
