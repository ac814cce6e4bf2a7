"""A gateway's shortcut to large pages: sending their files from a web server of the same host.

A page's files never change, and their paths follow from its name and version, so this needs no index and no
lock. After any problem the caller asks the web server instead, which also gets a corrupt page repaired.

Files are opened and verified in threads, with a timeout, so that a download fails over if a disk stalls.
That also brings the bytes into the kernel's cache, from which the event loop sends them.
"""

import asyncio
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from blake3 import blake3

from dws.client.download import Page
from dws.httpd.writer import ContentRange
from dws.protocol.limits import CHUNK_BYTES, INLINE_MAX_BYTES, KIB, MIB
from dws.protocol.page_reading import chunk_digest
from dws.stores.pages.page_files import page_path
from dws.stores.pages.page_layout import FileSlice, slices_of
from dws.stores.pages.page_tables import record_key

_THREADS: Final = 4
_TIMEOUT_S: Final = 1.0
#: After a timeout, reads go through the web servers for this long, because those can fail over.
_PAUSE_S: Final = 30.0
#: A page up to this size is verified as a whole, which needs no list of chunk digests from a web server.
_WHOLE_MAX_BYTES: Final = 8 * MIB
#: The bytes that are read and hashed at a time. They fit the processor's cache.
_BLOCK_BYTES: Final = 256 * KIB
#: How long, and for how many ranges, a verification is remembered. A popular page is then hashed rarely.
_VERIFIED_S: Final = 10.0
_VERIFIED_MAX: Final = 4_096


class _OpenFile:
    """A file of a page, as a `Content`."""

    def __init__(self, path: Path) -> None:
        self.file = path.open("rb", buffering=0)

    def stamp(self) -> tuple[int, int, int]:
        status = os.fstat(self.file.fileno())
        return status.st_dev, status.st_ino, status.st_ctime_ns

    def send(self, socket: int, start: int, end: int) -> int:
        return os.sendfile(socket, self.file.fileno(), start, end - start)

    def read(self, start: int, end: int) -> bytes:
        return os.pread(self.file.fileno(), end - start, start)


_Slices = list[tuple[_OpenFile, int, int]]


class LocalFiles:
    """The threads that verify this host's files, and their recent results.

    `data_directory` takes the number of a web server, and returns None unless that server is on this host.
    """

    def __init__(self, data_directory: Callable[[int], Path | None]) -> None:
        self._data_directory = data_directory
        self._blocks = threading.local()
        self._threads = ThreadPoolExecutor(_THREADS, "dws-read", self._allocate_block)
        # Time in a crowd's queue must not count towards the timeout.
        self._free_threads = asyncio.Semaphore(_THREADS)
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

    async def run(self, work: Callable[[], _Slices], on_start: Callable[[Future[_Slices]], None]) -> _Slices:
        """Return the result of `work` from a thread, or nothing if the disk is stalled."""
        async with self._free_threads:
            if time.monotonic() < self._paused_until:
                return []
            on_start(job := self._threads.submit(work))
            await asyncio.wait([asyncio.wrap_future(job)], timeout=_TIMEOUT_S)
            if job.done():
                return job.result()
            self._paused_until = time.monotonic() + _PAUSE_S
            return []

    def is_intact(self, slices: _Slices, digest: bytes) -> bool:
        """Return True if the slices together have this digest. Call it in a thread. Raises OSError."""
        key = (digest, *[(each.stamp(), start) for each, start, _ in slices])
        if time.monotonic() < self._verified_until.get(key, 0.0):
            return True
        hashed, block = blake3(), self._blocks.block
        for each, start, end in slices:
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

    def __init__(self, files: LocalFiles) -> None:
        self._files = files
        self._path: Path | None = None
        self._open: dict[Path, _OpenFile] = {}
        self._job: Future[_Slices] | None = None
        self._has_failed = False

    async def ranges(
        self, page: Page, digests: bytes, start: int, end: int, step_bytes: int
    ) -> list[ContentRange]:
        """Return about `step_bytes` of verified content from `start` on, or nothing if this host has none.

        `digests` are those of the page's chunks, if they are known. The previous ranges become invalid.
        """
        self._path = self._path or self._files.path_of(page)
        if self._path is None or self._has_failed:
            return []
        if page.size <= _WHOLE_MAX_BYTES:
            checks = [(0, page.size, page.digest)]
        elif digests:
            first = start - start % CHUNK_BYTES
            end = min(end, first + step_bytes)
            offsets = range(first, end, CHUNK_BYTES)
            checks = [(it, min(page.size, it + CHUNK_BYTES), chunk_digest(digests, it)) for it in offsets]
        else:
            return []
        slices = await self._files.run(partial(self._verify, self._path, checks, start, end), self._on_start)
        self._has_failed = not slices
        return [ContentRange(*each) for each in slices]

    def close(self) -> None:
        if self._job is not None:
            # After a timeout, a thread may still be using the files.
            job, self._job = self._job, None
            job.add_done_callback(lambda _: self._close_all_but(None))

    def _on_start(self, job: Future[_Slices]) -> None:
        self._job = job

    def _verify(self, path: Path, checks: list[tuple[int, int, bytes]], start: int, end: int) -> _Slices:
        self._close_all_but(path)
        try:
            for first, last, digest in checks:
                if not self._files.is_intact(self._slices(path, first, last), digest):
                    return []
            return self._slices(path, start, end)
        except OSError:
            return []  # the web server reports the problem when it is asked for these bytes

    def _slices(self, path: Path, start: int, end: int) -> _Slices:
        slices = [FileSlice(path, start, end)] if path in self._open else list(slices_of(path, start, end))
        for each in slices:
            if each.path not in self._open:
                self._open[each.path] = _OpenFile(each.path)
        return [(self._open[each.path], each.start, each.end) for each in slices]

    def _close_all_but(self, kept: Path | None) -> None:
        for path in [each for each in self._open if each != kept]:
            self._open.pop(path).file.close()
