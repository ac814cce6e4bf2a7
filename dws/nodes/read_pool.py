"""A web server's reads of page content, arranged so that its event loop never waits for them.

The loop reads only what is in the page cache. Threads read the rest, many requests at once. Reads for copies
and backups are background work: they give way to visitors, and leave the page cache as they found it.
"""

import os
import resource
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from math import inf
from typing import Final, Generic, TypeVar

from msgspec import Struct

from dws.errors import OverBound
from dws.primitives.grouping import grouped
from dws.protocol.limits import FETCH_MAX_BYTES, KIB, MANIFEST_REPLY_RECORDS, MIB
from dws.protocol.messages import Digests, Fetch, Manifest, Read
from dws.stores.disk.page_cache import ColdSlices, load
from dws.stores.pages.disk_reads import read_from_disks
from dws.stores.pages.page_files import FileSlice
from dws.stores.pages.page_reader import PageReader
from dws.webserver.webserver import range_of

_THREADS: Final = 32
_BACKGROUND_THREADS: Final = 2
_INDEX_THREADS: Final = 8
#: The pages that visitors' requests may name while they wait. Background work has the same limit.
_WAITING_PAGES_MAX: Final = 16_000
#: The pages of a Fetch that are loaded together.
_GROUP_PAGES: Final = 64
#: After this long, a Fetch is answered with the pages that it has, so that its client sees progress.
_FETCH_S: Final = 0.2
#: How long lookups stay out of the event loop after one of them had to read the index from the disk.
_COLD_INDEX_S: Final = 1.0
#: What a background thread asks of the disk at a time, as (bytes, ranges): alone, and beside visitors.
_STEP: Final = (2 * MIB, 64)
_YIELDING_STEP: Final = (256 * KIB, 4)
#: Background work gives way for this long after a visitor has needed the disk.
_VISITED_S: Final = 1.0
#: A request that is this old stops giving way, because its sender would soon consider it lost.
_YIELD_MAX_S: Final = 0.5

#: The pool reads the content for the first two. For the others, it loads the index, and returns nothing.
DiskRequest = Fetch | Read | Digests | Manifest
#: The content of a request's pages, or of its first pages. None stands for a page that is not stored.
Contents = list[bytes | None]
_Caller = TypeVar("_Caller")

#: After this long, a disk thread is watched for progress within its current operation.
_SLOW_OPERATION_S: Final = 0.2


class PendingIo(Struct):
    """The pending operations of one disk thread, tracked to detect a stalled or failing disk."""

    count: int = 0
    good_at: float = -1.0
    progress_at: float = 0.0  # when the thread last finished an operation, began a disk read or was idle
    failing_since: float | None = None
    read_bytes: int = 0

    def submitted(self, now: float) -> None:
        if not self.count:
            self.progress_at = now
        self.count += 1

    def completed(self, now: float, *, good: bool) -> None:
        self.count -= 1
        self.progress_at = now
        if good:
            self.good_at = now

    def watch_reads(self, now: float, read_bytes: Callable[[], int]) -> None:
        """Count the thread's disk reads as progress. With a cold index, one operation takes thousands."""
        is_slow = self.count and now - self.progress_at >= _SLOW_OPERATION_S
        if is_slow and (total := read_bytes()) > self.read_bytes:
            self.read_bytes, self.progress_at = total, now

    def failing(self, now: float, is_failing: bool) -> None:
        """Record whether the disk is currently failing all operations."""
        self.failing_since = (self.failing_since or now) if is_failing else None

    def age(self, now: float) -> float:
        """Return the seconds since the last successful operation, or -1 if there has been none."""
        return now - self.good_at if self.good_at >= 0 else -1.0

    def wait(self, now: float) -> float:
        """Return how long the disk has been stalled or failing, in seconds."""
        since = [self.progress_at] if self.count else []
        since += [self.failing_since] if self.failing_since is not None else []
        return now - min(since, default=now)


class DiskRead(Generic[_Caller]):
    """One request in the pool. `caller` is whatever its submitter needs for the reply."""

    def __init__(self, request: DiskRequest, caller: _Caller) -> None:
        self.request = request
        self.caller = caller
        self.contents: Contents = []
        self.began = time.monotonic()
        self.is_background = _is_background(request)


class ReadPool(Generic[_Caller]):
    """The threads and their queues. Call `results` when `descriptor` is readable. Event loop thread only."""

    def __init__(self, store: PageReader) -> None:
        self.descriptor = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self.waiting = 0
        """The number of requests in the pool that are not background work."""
        self._store = store
        self._threads = ThreadPoolExecutor(_THREADS, "dws-read")
        self._background = ThreadPoolExecutor(_BACKGROUND_THREADS, "dws-read-copy")
        self._index_threads = ThreadPoolExecutor(_INDEX_THREADS, "dws-read-index")
        self._waiting_pages = {False: 0, True: 0}  # by `is_background`
        self._running: dict[int, PendingIo] = {}  # by the thread's native id
        self._done: deque[DiskRead[_Caller] | BaseException] = deque()
        self._yielding = threading.Lock()
        self._visited_until = self._index_cold_until = -inf

    def read_cached(self, request: Fetch | Read) -> Contents | None:
        """Return a visitor's content if all of it is in memory. Otherwise the caller must `submit` it."""
        # Even a miss would bring the content into the page cache, so background work never tries.
        if request.for_copy or time.monotonic() < self._index_cold_until:
            return None
        if isinstance(request, Read):
            ranges: Iterable[tuple[str, int, int, int]] = [range_of(request)]
        else:
            ranges = ((name, version, 0, FETCH_MAX_BYTES + 1) for name, version in request.pages)
        contents: Contents = []
        size_bytes, faults = 0, _major_faults()
        for each in ranges:
            data = self._store.read_cached(*each)
            if self._note_faults(faults) or data is None:
                return None
            contents.append(data)
            if (size_bytes := size_bytes + len(data)) >= FETCH_MAX_BYTES:
                break
        return contents

    def has_room(self, request: DiskRequest) -> bool:
        return self._waiting_pages[_is_background(request)] + _page_count(request) <= _WAITING_PAGES_MAX

    def submit(self, request: DiskRequest, caller: _Caller) -> None:
        self._count(read := DiskRead(request, caller), 1)
        self._start(self._threads, self._route_background if read.is_background else self._read, read)

    def results(self) -> Iterator[DiskRead[_Caller]]:
        """Yield the finished requests. Raise the exception of one that has failed, such as IndexDamaged."""
        with suppress(BlockingIOError):
            os.eventfd_read(self.descriptor)
        while self._done:
            if isinstance(read := self._done.popleft(), BaseException):
                raise read
            self._count(read, -1)
            yield read

    def wait_s(self, now: float) -> float:
        """Return the longest time for which a thread has waited for the disk without progress."""
        running = list(self._running.items())
        for thread_id, pending in running:
            pending.watch_reads(now, partial(read_from_disks, thread_id))
        return max([0.0, *(pending.wait(now) for _, pending in running)])

    def close(self) -> None:
        """Drop the waiting requests, and wait for the running ones."""
        for threads in (self._threads, self._background, self._index_threads):
            threads.shutdown(cancel_futures=True)
        os.close(self.descriptor)

    def _count(self, read: DiskRead[_Caller], sign: int) -> None:
        self._waiting_pages[read.is_background] += sign * _page_count(read.request)
        self.waiting += 0 if read.is_background else sign

    def _start(
        self, threads: ThreadPoolExecutor, work: Callable[[DiskRead[_Caller]], None], read: DiskRead[_Caller]
    ) -> None:
        threads.submit(self._watched, work, read).add_done_callback(self._pass_on_failure)

    # -- in the threads --------------------------------------------------------------------------

    def _watched(self, work: Callable[[DiskRead[_Caller]], None], read: DiskRead[_Caller]) -> None:
        thread_id = threading.get_native_id()
        self._running[thread_id] = PendingIo(count=1, progress_at=time.monotonic())
        try:
            work(read)
        finally:
            del self._running[thread_id]

    def _note_progress(self) -> None:
        self._running[threading.get_native_id()].progress_at = time.monotonic()

    def _pass_on_failure(self, job: Future[None]) -> None:
        if not job.cancelled() and (error := job.exception()) is not None:
            self._finish(error)

    def _finish(self, result: DiskRead[_Caller] | BaseException) -> None:
        self._done.append(result)
        os.eventfd_write(self.descriptor, 1)

    def _route_background(self, read: DiskRead[_Caller]) -> None:
        """Pass a read to the background threads if its first page is cold, and otherwise do it at once.

        A cached page is usually a new upload. Its client waits for the copy, so it must not follow a repair.
        """
        request = read.request
        assert isinstance(request, Fetch | Read)
        first = self._slices_of_range(request) if isinstance(request, Read) else []
        if isinstance(request, Fetch) and request.pages:
            first = self._slices_of_page(request.pages[0])
        with closing(ColdSlices(first)) as cold:
            is_cold = bool(cold.ranges)
        if is_cold:
            self._start(self._background, self._read, read)
        else:
            self._read(read)

    def _read(self, read: DiskRead[_Caller]) -> None:
        request, faults = read.request, _major_faults()
        if isinstance(request, Fetch):
            self._fetch(read, request)
        elif isinstance(request, Read):
            with self._loaded(read, self._slices_of_range(request)):
                read.contents = [self._store.read(*range_of(request))]
        elif isinstance(request, Digests):
            self._store.digest_list(request.name, request.version)
        else:
            limit = min(request.limit, MANIFEST_REPLY_RECORDS)
            self._store.preload_manifest(request.bucket, request.after, limit)
        if isinstance(request, Fetch | Read) and not read.is_background:
            self._note_faults(faults)
        self._finish(read)

    def _fetch(self, read: DiskRead[_Caller], request: Fetch) -> None:
        free_bytes, until = FETCH_MAX_BYTES, time.monotonic() + _FETCH_S
        for group in grouped(request.pages, _GROUP_PAGES):
            wanted: list[FileSlice] = []
            count = 0
            for slices in self._look_up(group, read.is_background):
                if (free_bytes := free_bytes - sum(each.size for each in slices)) < 0:
                    break
                wanted += slices
                count += 1
            with self._loaded(read, wanted), suppress(OverBound):
                read.contents += self._store.get_each(group[:count])
            if count < len(group) or time.monotonic() > until:
                return

    def _look_up(self, pages: list[tuple[str, int]], is_background: bool) -> Iterable[list[FileSlice]]:
        """Return the slices of each page. A visitor's lookups run in parallel if the index is cold."""
        if is_background or len(pages) == 1 or time.monotonic() >= self._index_cold_until:
            return map(self._slices_of_page, pages)
        return self._index_threads.map(self._slices_of_cold_page, pages)

    def _slices_of_cold_page(self, page: tuple[str, int]) -> list[FileSlice]:
        faults = _major_faults()
        slices = self._slices_of_page(page)
        self._note_faults(faults)
        return slices

    def _slices_of_page(self, page: tuple[str, int]) -> list[FileSlice]:
        return self._store.slices(*page, 0, FETCH_MAX_BYTES + 1)

    def _slices_of_range(self, request: Read) -> list[FileSlice]:
        name, version, offset, length = range_of(request)
        return self._store.slices(name, version, offset, offset + length)

    def _note_faults(self, before: int) -> bool:
        """Return True if this thread has read the index from the disk since it counted `before` faults."""
        if is_cold := _major_faults() > before:
            self._index_cold_until = time.monotonic() + _COLD_INDEX_S
        return is_cold

    @contextmanager
    def _loaded(self, read: DiskRead[_Caller], slices: list[FileSlice]) -> Iterator[None]:
        """Have these slices in the page cache while the block runs."""
        with closing(ColdSlices(slices)) as cold:
            if read.is_background:
                self._load_in_background(read, cold)
            else:
                # The loop's own attempt may have loaded the content by now, so any request here counts.
                self._visited_until = time.monotonic() + _VISITED_S
                load(cold.ranges, self._note_progress)
            yield
            if read.is_background:
                cold.evict()

    def _load_in_background(self, read: DiskRead[_Caller], cold: ColdSlices) -> None:
        def yields() -> bool:
            return time.monotonic() < min(self._visited_until, read.began + _YIELD_MAX_S)

        for step in cold.steps(*_YIELDING_STEP if yields() else _STEP):
            if not yields():
                load(step, self._note_progress)
                continue
            # All background threads together use the disk for at most half of the time.
            with self._yielding:
                began = time.monotonic()
                load(step, self._note_progress)
                time.sleep(min(time.monotonic() - began, _YIELD_MAX_S))


def _is_background(request: DiskRequest) -> bool:
    return isinstance(request, Fetch | Read) and request.for_copy


def _page_count(request: DiskRequest) -> int:
    return max(1, len(request.pages)) if isinstance(request, Fetch) else 1


def _major_faults() -> int:
    """Return how often this thread has waited for a mapped file. Of a store, only the index is mapped."""
    return resource.getrusage(resource.RUSAGE_THREAD).ru_majflt
