"""A gateway's shortcut to large pages: sending their files from a web server of the same host.

A page's files never change, and their paths follow from its name and version, so this needs no index and no
lock. After any problem the caller asks the web server instead, which also gets a corrupt page repaired.

The event loop sends bytes only shortly after a thread has read them into the kernel's cache. So it does not
wait for a disk, and a download fails over if a disk stalls.
"""

import asyncio
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from blake3 import blake3

from dws.client.download import Page
from dws.protocol.limits import CHUNK_BYTES, INLINE_MAX_BYTES, KIB, MIB
from dws.protocol.page_reading import chunk_digest
from dws.stores.disk.page_cache import begin_loading, cold_ranges, open_without_read_ahead, wait_until_loaded
from dws.stores.pages.page_files import page_path
from dws.stores.pages.page_layout import FileSlice, slices_of
from dws.stores.pages.page_tables import record_key
from dws.tenancy.history import folder_of
from dws.web.base.transfers.fair_threads import BUSY, WAIT_S
from dws.web.server.budget import Claim, SharedBudget
from dws.web.server.writer import ContentRange

_THREADS: Final = 16
_TIMEOUT_S: Final = 1.0
#: Without another copy, a web server would only add to the load of the same disk.
_ONLY_COPY_TIMEOUT_S: Final = 10.0
#: How long bytes are expected to stay in the kernel's cache on a busy host.
_CACHED_S: Final = 1.0
#: After a timeout, reads go through the web servers for this long, because those can fail over.
_PAUSE_S: Final = 30.0
#: A page up to this size can be verified as a whole, which needs no list of chunk digests from a web server.
_WHOLE_MAX_BYTES: Final = 8 * MIB
#: The bytes that are read and hashed at a time. They fit the processor's cache.
_BLOCK_BYTES: Final = 256 * KIB
#: How long, and for how many ranges, a verification is remembered. A popular page is then hashed rarely.
_VERIFIED_S: Final = 10.0
_VERIFIED_MAX: Final = 4_096


class LocalCopy(NamedTuple):
    """A page as its own web server's HTTP process knows it, from the store's index."""

    path: Path
    digests: bytes
    report_damage: Callable[[], None]


class _OpenFile:
    """A file of a page, as a `Content`."""

    def __init__(self, path: Path) -> None:
        self.file = open(open_without_read_ahead(path), "rb", buffering=0)  # noqa: SIM115

    def stamp(self) -> tuple[int, int, int]:
        status = os.fstat(self.file.fileno())
        return status.st_dev, status.st_ino, status.st_ctime_ns

    def send(self, socket: int, start: int, end: int) -> int:
        return os.sendfile(socket, self.file.fileno(), start, end - start)

    def read(self, start: int, end: int) -> bytes:
        return os.pread(self.file.fileno(), end - start, start)


_Slices = list[tuple[_OpenFile, int, int]]
#: Byte ranges of a page, as (start, end, digest).
_Checks = list[tuple[int, int, bytes]]


class LocalFiles:
    """The threads that verify this host's files, and their recent results.

    `data_directory` takes the number of a web server, and returns None unless that server is on this host.
    """

    def __init__(self, data_directory: Callable[[int], Path | None]) -> None:
        self._data_directory = data_directory
        self._blocks = threading.local()
        # Time in a crowd's queue must not count towards the timeout.
        self._turns = SharedBudget(_THREADS, BUSY)
        self._threads = ThreadPoolExecutor(self._turns.amount_with_reserve, "dws-read", self._allocate_block)
        self._verified_until: dict[tuple[object, ...], float] = {}
        self._paused_until = 0.0

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    def path_of(self, page: Page) -> Path | None:
        """Return the path of a page on this host, or None if it has no file here."""
        data = next(filter(None, map(self._data_directory, page.holders)), None)
        if data is None or page.size <= INLINE_MAX_BYTES:
            return None
        return page_path(data, record_key(page.name, page.version))

    async def run(
        self, work: Callable[[], _Slices], timeout_s: float, on_start: Callable[[Future[_Slices]], None],
        owner: str = "",
    ) -> _Slices | None:  # fmt: skip
        """Return the result of `work` from a thread: nothing if the disk fails, and None if it is stalled."""
        with Claim(self._turns, 0, owner) as turn:
            await turn.wait_for(1, WAIT_S)
            if time.monotonic() < self._paused_until:
                return None
            on_start(job := self._threads.submit(_unless_unreadable, work))
            await asyncio.wait([asyncio.wrap_future(job)], timeout=timeout_s)
            if job.done():
                return job.result()
            self._paused_until = time.monotonic() + _PAUSE_S
            return None

    def load(self, slices: _Slices) -> _Slices:
        """Read the slices into the kernel's cache, and return them. Call it in a thread. Raises OSError."""
        for each, start, end in slices:
            for cold in (ranges := cold_ranges(each.file.fileno(), start, end)):
                begin_loading(each.file.fileno(), *cold)
            for cold in ranges:
                wait_until_loaded(each.file.fileno(), *cold)
        return slices

    def is_intact(self, slices: _Slices, digest: bytes) -> bool:
        """Return True if the slices together have this digest. Call it in a thread. Raises OSError."""
        key = (digest, *[(each.stamp(), start) for each, start, _ in slices])
        if time.monotonic() < self._verified_until.get(key, 0.0):
            return True
        hashed, block = blake3(), self._blocks.block
        for each, start, end in slices:
            begin_loading(each.file.fileno(), start, end)
            for offset in range(start, end, _BLOCK_BYTES):
                hashed.update(block[: os.preadv(each.file.fileno(), [block[: end - offset]], offset)])
        if hashed.digest() != digest:
            return False
        if len(self._verified_until) >= _VERIFIED_MAX:
            self._verified_until.clear()
        self._verified_until[key] = time.monotonic() + _VERIFIED_S
        return True

    def _allocate_block(self) -> None:
        self._blocks.block = memoryview(bytearray(_BLOCK_BYTES))


class LocalPage:
    """The open files of one download. They stay readable if the page is replaced or moved meanwhile."""

    def __init__(self, files: LocalFiles, copy: LocalCopy | None = None) -> None:
        self._files = files
        self._copy = copy
        self._path = copy.path if copy else None
        self._open: dict[Path, _OpenFile] = {}
        self._job: Future[_Slices] | None = None
        self._verified: _Slices = []
        self._cached_until = 0.0
        self._has_failed = False

    async def next(
        self, page: Page, digests: bytes, start: int, end: int, max_bytes: int
    ) -> ContentRange | None:
        """Return up to `max_bytes` of verified content, or None if this host cannot supply it.

        `start` must be where the previous result ended, and that result becomes invalid. `digests` are
        those of the page's chunks, if they are known.
        """
        path = self._path = self._path or self._files.path_of(page)
        if path is None or self._has_failed:
            return None
        digests = self._copy.digests if self._copy else digests
        if not self._verified and (checks := _checks(page, digests, start, end, max_bytes)):
            self._verified = await self._run(page, partial(self._verify, path, checks, start, end))
            self._cached_until = time.monotonic() + _CACHED_S
        if not self._verified:
            return None
        file, first, last = self._verified.pop(0)
        if last - first > max_bytes:
            self._verified.insert(0, (file, first + max_bytes, last))
            last = first + max_bytes
        is_cached = time.monotonic() < self._cached_until
        if is_cached or await self._run(page, partial(self._files.load, [(file, first, last)])):
            return ContentRange(file, first, last)
        return None

    def close(self) -> None:
        if self._job is not None:
            # After a timeout, a thread may still be using the files.
            job, self._job = self._job, None
            job.add_done_callback(lambda _: self._close_all_but(None))

    async def _run(self, page: Page, work: Callable[[], _Slices]) -> _Slices:
        timeout_s = _TIMEOUT_S if len(page.holders) > 1 else _ONLY_COPY_TIMEOUT_S
        slices = await self._files.run(work, timeout_s, self._on_start, folder_of(page.name))
        self._has_failed = not slices
        if slices == [] and self._copy is not None:
            self._copy.report_damage()
        return slices or []

    def _on_start(self, job: Future[_Slices]) -> None:
        self._job = job

    def _verify(self, path: Path, checks: _Checks, start: int, end: int) -> _Slices:
        self._close_all_but(path)
        for first, last, digest in checks:
            if not self._files.is_intact(self._slices(path, first, last), digest):
                return []
        # A verification that was remembered has loaded nothing.
        return self._files.load(self._slices(path, start, min(end, last)))

    def _slices(self, path: Path, start: int, end: int) -> _Slices:
        slices = [FileSlice(path, start, end)] if path in self._open else list(slices_of(path, start, end))
        for each in slices:
            if each.path not in self._open:
                self._open[each.path] = _OpenFile(each.path)
        return [(self._open[each.path], each.start, each.end) for each in slices]

    def _close_all_but(self, kept: Path | None) -> None:
        for path in [each for each in self._open if each != kept]:
            self._open.pop(path).file.close()


def _checks(page: Page, digests: bytes, start: int, end: int, max_bytes: int) -> _Checks:
    """Return the ranges whose digests cover the next bytes to send, or nothing if those are unknown."""
    has_all_chunks = start < CHUNK_BYTES and page.size <= end + -end % CHUNK_BYTES
    if has_all_chunks and page.size <= _WHOLE_MAX_BYTES:
        return [(0, page.size, page.digest)]
    offsets = range(start - start % CHUNK_BYTES, min(end, start + max_bytes), CHUNK_BYTES) if digests else ()
    return [(it, min(page.size, it + CHUNK_BYTES), chunk_digest(digests, it)) for it in offsets]


def _unless_unreadable(work: Callable[[], _Slices]) -> _Slices:
    try:
        return work()
    except OSError:
        return []  # the web server reports the problem when it is asked for these bytes
