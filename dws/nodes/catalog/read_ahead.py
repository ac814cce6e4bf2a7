"""Keeps the balancer's event loop from waiting long for the catalog's disk.

The catalog is mapped into memory, so a read that misses the page cache blocks its thread. The loop accepts a
little of that in each round. Threads read the rest in parallel, and the loop then finds it in the page cache.
"""

import resource
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Final

from dws.catalog.disk.catalog_file import CatalogFile
from dws.catalog.footprint import Footprint
from dws.catalog.tables import DamagedCatalog, Rows
from dws.primitives.grouping import grouped

#: The time for which one step of the loop may wait for the disk.
_WAIT_S: Final = 0.04
#: The loop reads one page in this many itself, to estimate how long all pages of a footprint would take.
SAMPLE_STRIDE: Final = 32
_THREADS: Final = 8
_TASK_PAGES: Final = 32
#: Reads that nothing waits for are skipped while this many of their tasks are unfinished.
_HINT_TASKS_MAX: Final = 128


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
