"""Keeps the balancer's event loop from waiting long for the catalog's disk.

The catalog is mapped into memory, so a read that misses the page cache blocks its thread. The loop accepts a
little of that in each round. Threads read the rest in parallel, and the loop then finds it in the page cache.
"""

import resource
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from math import inf
from typing import Final, NamedTuple

from dws.balancer.core.events import Answered, ClientAsked, ServerAsked
from dws.balancer.event_footprints import footprint_of
from dws.catalog.catalog import Catalog
from dws.catalog.disk.catalog_file import CatalogFile
from dws.catalog.footprint import Footprint, Use
from dws.catalog.tables import OVERLAY_BYTES, DamagedCatalog, Rows
from dws.errors import TryAgain
from dws.primitives.grouping import grouped
from dws.protocol.effects import Answer
from dws.protocol.messages import Error, Locate

#: The time for which one step of the loop may wait for the disk.
_WAIT_S: Final = 0.04
#: The loop reads one page in this many itself, to estimate how long all pages of a footprint would take.
SAMPLE_STRIDE: Final = 32
_THREADS: Final = 8
_TASK_PAGES: Final = 32
#: Reads that nothing waits for are skipped while this many of their tasks are unfinished.
_HINT_TASKS_MAX: Final = 128

Message = ClientAsked | ServerAsked | Answered

#: A message with up to this many pages is small. Each delayed message also counts this many in addition.
_SMALL_PAGES: Final = SAMPLE_STRIDE // 2
#: A round that has taken this long begins no further large message.
_ROUND_S: Final = 0.1
#: Requests are refused while the delayed messages name this many pages. The balancer's own requests already
#: limit the number of replies.
_DELAYED_PAGES_MAX: Final = 50_000
_POLL_S: Final = 0.002


def _disk_reads() -> int:
    return resource.getrusage(resource.RUSAGE_THREAD).ru_majflt


class StepBudget:
    """Measures a step of the calling thread, from the first method call after `reset`."""

    def __init__(self) -> None:
        self._began: tuple[float, float, int] | None = None

    def reset(self) -> None:
        self._began = None

    def elapsed_s(self) -> float:
        self._began = self._began or (time.monotonic(), time.thread_time(), _disk_reads())
        return time.monotonic() - self._began[0]

    def waited_s(self) -> float:
        """Return for how long the thread has not been running, or 0 if it has read nothing from a disk."""
        elapsed_s = self.elapsed_s()
        assert self._began is not None
        _, cpu_s, reads = self._began
        return elapsed_s - (time.thread_time() - cpu_s) if _disk_reads() > reads else 0.0

    def is_spent(self) -> bool:
        return self.elapsed_s() > _WAIT_S and self.waited_s() > _WAIT_S


class ReadAhead:
    """Reads rows of `file` in threads. `rows` is the event loop's own view of it."""

    def __init__(self, file: CatalogFile, rows: Rows) -> None:
        self.budget = StepBudget()
        self._file = file
        self._rows = rows
        # Background work has its own threads, so that no request waits behind it.
        self._pool = ThreadPoolExecutor(_THREADS, "dws-read")
        self._hint_pool = ThreadPoolExecutor(_THREADS, "dws-hint")
        self._hints: list[Future[None]] = []

    def is_cold(self, footprint: Footprint) -> bool:
        """Return True if reading these rows in the loop would probably exceed the step's budget."""
        if self.budget.is_spent():
            return True
        if not (sample := footprint.pages[SAMPLE_STRIDE // 2 :: SAMPLE_STRIDE]):
            return False
        before_s = self.budget.waited_s()
        _read(self._rows, footprint, sample)
        return (self.budget.waited_s() - before_s) * SAMPLE_STRIDE > _WAIT_S

    def read(self, footprint: Footprint) -> list[Future[None]]:
        return self._submit(self._pool, footprint)

    def hint(self, footprint: Footprint) -> None:
        """Read rows that will be needed soon, unless they are in memory or the threads are busy."""
        self._hints = [task for task in self._hints if not is_finished(task)]
        if len(footprint.pages) > 1 and len(self._hints) < _HINT_TASKS_MAX and self.is_cold(footprint):
            self._hints += self._submit(self._hint_pool, footprint)

    def close(self) -> None:
        for pool in (self._pool, self._hint_pool):
            pool.shutdown(cancel_futures=True)

    def _submit(self, pool: ThreadPoolExecutor, footprint: Footprint) -> list[Future[None]]:
        return [pool.submit(self._run, footprint, pages) for pages in grouped(footprint.pages, _TASK_PAGES)]

    def _run(self, footprint: Footprint, pages: list[tuple[str, int]]) -> None:
        with self._file.rows() as rows:
            _read(rows, footprint, pages)


def is_finished(task: Future[None]) -> bool:
    """Return True if a task has ended, and raise its exception if it has failed."""
    if is_done := task.done():
        task.result()
    return is_done


def _read(rows: Rows, footprint: Footprint, pages: list[tuple[str, int]]) -> None:
    for page in pages:
        # The state machine meets the same damage if it needs this row, and reports it.
        with suppress(DamagedCatalog):
            footprint.read(rows, *page)


class _Delayed(NamedTuple):
    event: Message
    footprint: Footprint
    reads: list[Future[None]]


class EventGate:
    """Delays the messages that would hold up a balancer's heartbeats and lease, or overfill its overlay.

    To the state machine, such a delay looks like one in the network.
    """

    def __init__(self, catalog: Catalog, read_ahead: ReadAhead) -> None:
        self.is_open = False
        """If True, nothing is delayed."""
        self._catalog = catalog
        self._read_ahead = read_ahead
        self._budget = read_ahead.budget
        self._delayed: list[_Delayed] = []
        self._delayed_pages = 0

    def may_delay(self, request: Locate) -> bool:
        """Return False if a lookup can be answered at once, without becoming an event."""
        return not self.is_open and (len(request.names) > _SMALL_PAGES or self._budget.is_spent())

    def admit(self, event: Message) -> Message | Answer | None:
        """Return the event if it can be handled now, a refusal, or None if `released` will yield it later."""
        if self.is_open or (footprint := footprint_of(event.message, self._catalog)) is None:
            return event
        if not (is_cold := self._read_ahead.is_cold(footprint)) and not self._must_wait(footprint):
            return event
        if self._delayed_pages >= _DELAYED_PAGES_MAX and not isinstance(event, Answered):
            text = f"the balancer is busy: requests for {self._delayed_pages:,} files are waiting"
            return Answer(event.token, Error(TryAgain.code, text, _ROUND_S))
        self._delayed_pages += _SMALL_PAGES + len(footprint.pages)
        self._delayed.append(_Delayed(event, footprint, self._read_ahead.read(footprint) if is_cold else []))
        return None

    def released(self) -> Iterator[Message]:
        """Yield the events that are ready. Handle each one before taking the next."""
        waiting, self._delayed = self._delayed, []
        for each in waiting:
            if (
                not all(map(is_finished, each.reads))
                or self._must_wait(each.footprint)
                or self._budget.is_spent()
            ):
                self._delayed.append(each)
            else:
                self._delayed_pages -= _SMALL_PAGES + len(each.footprint.pages)
                yield each.event

    def drop_replies(self) -> None:
        """Forget the replies to a state machine that has been replaced."""
        self._delayed = [each for each in self._delayed if not isinstance(each.event, Answered)]
        self._delayed_pages = sum(_SMALL_PAGES + len(each.footprint.pages) for each in self._delayed)

    def wake_at(self) -> float:
        return time.monotonic() + _POLL_S if self._delayed else inf

    def _must_wait(self, footprint: Footprint) -> bool:
        # A decision waits for a slow checkpoint by itself, but a web server's report does not.
        if footprint.use is Use.LOCATION and self._catalog.tables.size_bytes > OVERLAY_BYTES:
            return True
        return len(footprint.pages) > _SMALL_PAGES and self._budget.elapsed_s() > _ROUND_S
