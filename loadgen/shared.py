"""What the threads of one client process have in common: start and end, arrivals, slices.

What lives here: the state that threads share, and its lock. What must not: requests (threads, pipeline),
what is drawn (plan).
"""

import threading
import time
from collections.abc import Iterable, Iterator
from itertools import chain, islice, repeat
from typing import Final

from loadgen.histogram import Histogram
from loadgen.measured import Interval
from loadgen.pacing import User
from loadgen.plan import Plan, arrivals, split, warm_arrivals

SLICES_MAX: Final = 600
#: The width to begin with: powers of two times this one are exact, so that slices can be joined.
WIDTH_S: Final = 0.25

#: A thread that sleeps for longer looks up this often whether to stop.
NAP_S: Final = 0.1


class Slice:
    """What ended in one slice."""

    __slots__ = ("bytes", "failed", "latency", "pages", "requests")

    def __init__(self) -> None:
        self.requests = self.failed = self.pages = self.bytes = 0
        self.latency = Histogram()

    def merge(self, other: "Slice") -> None:
        """Count here all that `other` counted."""
        self.requests += other.requests
        self.failed += other.failed
        self.pages += other.pages
        self.bytes += other.bytes
        if other.latency.count:
            self.latency.merge(other.latency)


class Series:
    """Slices in a row from the start of a run on; those in which nothing ended are empty.

    There are at most SLICES_MAX. When they are full, neighbours are joined. The caller locks the row.
    """

    def __init__(self) -> None:
        self.width_s = WIDTH_S
        self._slices: list[Slice] = []

    def add(self, at_s: float, part: Slice) -> None:
        """`part` ended at `at_s` or at another moment of the same slice."""
        index = self._index(at_s)
        while index >= SLICES_MAX:
            self._join()
            index = self._index(at_s)
        while index >= len(self._slices):
            self._slices.append(Slice())
        self._slices[index].merge(part)

    def ends_s(self, at_s: float) -> float:
        """When the slice that holds `at_s` is over."""
        return (self._index(at_s) + 1) * self.width_s

    def intervals(self) -> list[Interval]:
        return [
            Interval(
                at_s=number * self.width_s,
                width_s=self.width_s,
                requests=one.requests,
                failed=one.failed,
                pages=one.pages,
                bytes=one.bytes,
                latency=one.latency.to_plain(),
            )
            for number, one in enumerate(self._slices)
        ]

    def _index(self, at_s: float) -> int:
        return max(0, int(at_s / self.width_s))

    def _join(self) -> None:
        for one, other in zip(self._slices[::2], self._slices[1::2], strict=False):
            one.merge(other)
        self._slices = self._slices[::2]
        self.width_s *= 2


class Shared:
    """One for each client process."""

    def __init__(self, plan: Plan, client: int) -> None:
        self.go = threading.Event()
        self.release = threading.Event()
        """Close what was opened. Until then connections stay, so that what they carried can be read."""
        self.start_s = 0.0  # set before `go`
        self.stopped = False
        self.planned_s = 0.0
        """The latest time until which a thread waits on purpose."""
        self.plan = plan
        self.cpu_s: float | None = None
        """This process's CPU time when the first thread began to count."""
        self._client = client
        self._series = Series()
        self._lock = threading.Lock()
        self._arrivals: Iterator[float] = iter(())
        if plan.is_open:
            self._arrivals = chain(warm_arrivals(plan, client), islice(arrivals(plan, client), plan.count))

    def turns(self, thread: int) -> Iterable[None]:
        """Closed load: one element a request of this thread."""
        if self.plan.count is None:
            return repeat(None)
        return repeat(None, split(self.plan.count, self.plan.threads)[thread])

    def paced_turns(self, thread: int) -> Iterator[bool]:
        """The same with stages or think time, warm-up included: waits for each, and says if it counts."""
        user = User(self.plan, self._client, thread, self.start_s)
        due_s = user.present_s(time.monotonic())
        while due_s < self.start_s and self.sleep_until(due_s):
            yield False
            due_s = user.next_s(time.monotonic())
        for _ in self.turns(thread):
            if due_s >= self.ends_s():
                # Rates are of the whole duration, also if all users wait at its end.
                self.sleep_until(self.start_s + (self.plan.duration_s or 0.0))
                return
            if not self.sleep_until(due_s):
                return
            yield True
            due_s = user.next_s(time.monotonic())

    def arrivals(self) -> Iterator[float]:
        """Open load: when the calling thread's requests start, in seconds from the run's start."""
        while True:
            # Whichever thread is free takes the next arrival: a slow request delays no other's start.
            with self._lock:
                due_s = next(self._arrivals, None)
            if due_s is None:
                return
            self._plan_wait(self.start_s + due_s)
            yield due_s

    def begins_s(self) -> float:
        """No request starts before this moment of the clock."""
        return self.start_s - self.plan.warmup_s

    def ends_s(self) -> float:
        """No request starts after this moment of the clock."""
        duration_s = self.plan.duration_s
        return float("inf") if duration_s is None else self.start_s + duration_s

    def sleep_until(self, moment_s: float) -> bool:
        """False if the run was stopped meanwhile."""
        self._plan_wait(moment_s)
        while not self.stopped and (left_s := moment_s - time.monotonic()) > 0:
            time.sleep(min(left_s, NAP_S))
        return not self.stopped

    def _plan_wait(self, until_s: float) -> None:
        if until_s > self.planned_s:
            with self._lock:
                self.planned_s = max(self.planned_s, until_s)

    def begin_counting(self) -> None:
        with self._lock:
            if self.cpu_s is None:
                self.cpu_s = time.process_time()

    def add(self, at_s: float, part: Slice) -> None:
        """What a thread counted in the slice that holds this moment of the run."""
        with self._lock:
            self._series.add(at_s, part)

    def slice_ends_s(self, at_s: float) -> float:
        with self._lock:
            return self._series.ends_s(at_s)

    def series(self) -> Series:
        """After all threads have finished."""
        return self._series
