"""Syncs of files and directories that run in parallel, and while the writer goes on.

A sync takes several round trips to the disk, and a file system can join concurrent syncs into one commit.
"""

import os
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

from dws.protocol.limits import MIB
from dws.runtime.files.store_directory import sync_file, sync_open_directory
from dws.stores.disk.page_cache import evict

#: The syncs that may be under way. Each has a thread and an open file.
SYNCS_MAX: Final = 32
#: The data that those syncs may have to write. With more, waiting for them could look like a hung disk.
_UNSYNCED_MAX_BYTES: Final = 32 * MIB


class Syncs:
    """The syncs that a writer has begun. Any method may raise the SyncFailed of an earlier sync."""

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(SYNCS_MAX, "dws-sync")
        self._running: deque[tuple[Future[Any], int]] = deque()
        self._unsynced_bytes = 0

    def begin_file(self, descriptor: int, path: Path, unsynced_bytes: int, *, evicts: bool = False) -> None:
        """Begin to sync an open file, which the caller may then close, move or delete. Raises OSError.

        With `evicts`, the file's content leaves the page cache afterwards.
        """
        self._make_room(unsynced_bytes)
        sync = _sync_and_evict if evicts else sync_file
        job = self._threads.submit(_sync_and_close, os.dup(descriptor), path, sync)
        self._running.append((job, unsynced_bytes))
        self._unsynced_bytes += unsynced_bytes

    def begin_directory(self, path: Path) -> None:
        """Begin to sync a directory's entries. Raises OSError."""
        self._make_room(0)
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        job = self._threads.submit(_sync_and_close, descriptor, path, sync_open_directory)
        self._running.append((job, 0))

    def begin(self, work: Callable[[], object]) -> None:
        """Begin other work that may wait for the disk, so that it adds no delay to the syncs."""
        self._make_room(0)
        self._running.append((self._threads.submit(work), 0))

    def wait(self) -> None:
        """Return when all syncs have succeeded. The kernel reports a write error to only one of a file's
        syncs, so the file is durable only then."""
        while self._running:
            self._wait_for_oldest()

    def close(self) -> None:
        self._threads.shutdown()

    def _make_room(self, size_bytes: int) -> None:
        while self._running and (
            len(self._running) >= SYNCS_MAX or self._unsynced_bytes + size_bytes > _UNSYNCED_MAX_BYTES
        ):
            self._wait_for_oldest()

    def _wait_for_oldest(self) -> None:
        # A failed sync stays in the queue, so that no later wait can succeed.
        self._running[0][0].result()
        self._unsynced_bytes -= self._running.popleft()[1]


def _sync_and_evict(descriptor: int, path: Path) -> None:
    sync_file(descriptor, path)
    evict(descriptor, 0, os.fstat(descriptor).st_size)


def _sync_and_close(descriptor: int, path: Path, sync: Callable[[int, Path], None]) -> None:
    try:
        sync(descriptor, path)
    finally:
        os.close(descriptor)
