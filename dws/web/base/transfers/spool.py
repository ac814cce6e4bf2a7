"""The file to which a gateway writes a large upload while it arrives, on the disk of its host's web server.

The file has no name until it is complete, so the kernel removes it if this process dies.
"""

import asyncio
import errno
import logging
import os
import secrets
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from io import FileIO
from pathlib import Path
from typing import Final

from dws.client.outbox import SpoolSource
from dws.errors import Full, OverBound, TryAgain
from dws.protocol.limits import CHUNK_BYTES, PAGE_MAX_BYTES, SPOOL_NUMBER_MIN
from dws.protocol.messages import SpoolFile
from dws.protocol.page_hash import PageHash
from dws.runtime.files.store_directory import DISK_RESERVE_BYTES, OUT_OF_SPACE, SyncFailed
from dws.runtime.log_format import LimitedLog
from dws.stores.disk.page_cache import read_cached
from dws.stores.disk.syncs import Syncs
from dws.stores.pages.block_checksums import BlockChecksums
from dws.stores.pages.staged_files import STAGING_NAME, SYNC_EVERY_BYTES, start_writeback
from patterns.pieces import Chunk

_log = LimitedLog(logging.getLogger("dws.gateway"), 60.0)

#: The maximum number of background reads of one spool. Each receiving server may be at a different offset.
_LOADS_MAX: Final = 4


class Spool(SpoolSource):
    """The file of one upload. Threads call `open`, `write` and `complete`, one at a time."""

    def __init__(self, servers: list[int]) -> None:
        super().__init__(servers)
        self.hash = PageHash()
        self.on_loaded: Callable[[], None] | None = None
        """Called when a `read` that had to wait for the disk can be repeated."""
        self._checksums = BlockChecksums()
        self._file: FileIO | None = None
        self._name = Path()
        self._syncs = Syncs()
        self._loads: dict[int, asyncio.Future[bytes]] = {}
        self._lock = threading.Lock()  # the thread of a cancelled upload may still be running
        self._is_closed = False

    def open(self, data: Path, start: bytes) -> bool:
        """Create the file in a web server's data directory, and write `start`. Return False on failure."""
        self._name = data / STAGING_NAME / str(SPOOL_NUMBER_MIN + secrets.randbelow(SPOOL_NUMBER_MIN))
        try:
            with self._lock:
                if not self._is_closed:
                    self._file = FileIO(os.open(self._name.parent, os.O_TMPFILE | os.O_RDWR, 0o644), "r+")
            self.write(start)
        except (OSError, Full, TryAgain) as error:
            _log.warning("uploads cost more, because %s takes no file: %s", self._name.parent, error)
            return False
        return True

    def write(self, data: Chunk) -> None:
        """Hash and append some content. Raises Full, OverBound or TryAgain."""
        if self.size_bytes + len(data) > PAGE_MAX_BYTES:
            raise OverBound(f"the file is too large (limit: {PAGE_MAX_BYTES:,} bytes)")
        self.hash.update(data)
        self._checksums.add(data)
        with self._lock, _as_dws_error():
            self._append(self._fileno(), data)
        self.size_bytes += len(data)

    def _append(self, descriptor: int, data: Chunk) -> None:
        start, end = self.size_bytes, self.size_bytes + len(data)
        ends_chunk = start // CHUNK_BYTES < end // CHUNK_BYTES
        is_full = ends_chunk and shutil.disk_usage(self._name.parent).free < DISK_RESERVE_BYTES
        if is_full or os.pwrite(descriptor, data, start) < len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        # As in the server's own staged files, little must be left for the sync of the commit.
        if self.is_stored_there and start // SYNC_EVERY_BYTES < end // SYNC_EVERY_BYTES:
            self._syncs.begin_file(descriptor, self._name, SYNC_EVERY_BYTES)
        elif self.is_stored_there and ends_chunk:
            start_writeback(descriptor)

    def complete(self) -> SpoolFile:
        """Give the file its name. If that fails, the server reports it, and is then sent the content.

        Raises like `write`, because the server's sync cannot report an error that an earlier one has seen.
        """
        with self._lock, _as_dws_error():
            self._syncs.wait()
        with self._lock, suppress(OSError):
            # Python follows the link in /proc only if it gets a descriptor, which the absolute path ignores.
            os.link(f"/proc/self/fd/{self._fileno()}", self._name, src_dir_fd=self._fileno())
        return SpoolFile(int(self._name.name), self.hash.digest_list(), bytes(self._checksums.values))

    def read(self, offset: int, length: int) -> bytes:
        if self.file is None and offset + length > self.size_bytes:
            raise BlockingIOError
        length = min(length, self.size_bytes - offset)
        if (load := self._loads.get(offset)) is None:
            if (data := read_cached(self._fileno(), offset, length)) is not None:
                return data
            self._loads = dict([*self._loads.items()][1 - _LOADS_MAX :])
            self._loads[offset] = asyncio.get_running_loop().run_in_executor(None, self._load, offset, length)
            self._loads[offset].add_done_callback(lambda _: self.on_loaded and self.on_loaded())
        elif load.done():
            # The size of the pieces may have changed meanwhile.
            data = self._loads.pop(offset).result()
            return data[:length] if len(data) >= length else self.read(offset, length)
        raise BlockingIOError

    def _load(self, offset: int, length: int) -> bytes:
        with self._lock:
            return b"" if self._is_closed else os.pread(self._fileno(), length, offset)

    def _fileno(self) -> int:
        if self._file is None:
            raise OSError(errno.EBADF, "the spool is closed")
        return self._file.fileno()

    def close(self) -> None:
        """Delete the file, unless the web server has taken it. This may wait for the disk."""
        with self._lock:
            file, self._file, self._is_closed = self._file, None, True
            self._syncs.close()
            if file is not None:
                with closing(file):
                    self._name.unlink(missing_ok=True)


@contextmanager
def _as_dws_error() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        kind = Full if error.errno in OUT_OF_SPACE else TryAgain
        raise kind(f"cannot write the upload to this host's disk: {error.strerror}") from error
    except SyncFailed as error:
        raise TryAgain("this host's disk has failed to sync the upload; send it again") from error
