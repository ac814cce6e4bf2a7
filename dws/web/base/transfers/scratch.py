"""Temporary files for the bytes that wait for a slow client, or for the rest of a slow upload.

The files have no names, so no other user can open them, and the kernel removes them if the process dies.
A file is never overwritten, because sendfile leaves references to its content in the socket.
"""

import asyncio
import errno
import logging
import os
import tempfile
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from io import FileIO
from pathlib import Path
from typing import Final

from dws.protocol.limits import GIB
from dws.runtime.log_format import LimitedLog
from dws.runtime.temporary_space import temporary_directory, usable_bytes
from dws.web.server.budget import Claim, SharedBudget
from patterns.pieces import Chunk

_log = logging.getLogger("dws.gateway")

SCRATCH_MAX_BYTES: Final = 4 * GIB
_WARN_EVERY_S: Final = 60.0


class Scratch:
    """The space for a process's temporary files. One thread writes and closes them, in the order asked."""

    def __init__(self, directory: Path | None) -> None:
        self.directory = directory or temporary_directory()
        self.budget = SharedBudget(SCRATCH_MAX_BYTES, "the server has no room for temporary files")
        self.thread = ThreadPoolExecutor(1, "dws-scratch")
        self.is_closed = False
        self._failure_log = LimitedLog(_log, _WARN_EVERY_S)

    def warn(self, error: OSError) -> None:
        self._failure_log.warning(
            "cannot write temporary files in %s, so fewer slow clients are served at a time: %s",
            self.directory, error.strerror,
        )  # fmt: skip

    def close(self) -> None:
        self.is_closed = True
        self.thread.shutdown(wait=False)


class ScratchFile:
    """One temporary file, which is created by the first `append`."""

    def __init__(self, scratch: Scratch, owner: str) -> None:
        self.size_bytes = 0
        self._scratch = scratch
        self._space = Claim(scratch.budget, 0, owner)
        self._file: FileIO | None = None
        self._last_write: Future[None] | None = None
        self._is_closed = False

    def fileno(self) -> int:
        if self._file is None or self._is_closed:
            raise OSError(errno.EBADF, "the temporary file is closed")
        return self._file.fileno()

    async def append(self, pieces: Sequence[Chunk]) -> bool:
        """Add bytes to the file. Return False, with nothing added, if the disk or its budget is full."""
        scratch, size_bytes = self._scratch, self.size_bytes + sum(map(len, pieces))
        if scratch.is_closed or not self._space.try_add(max(0, size_bytes - self._space.amount)):
            return False
        self._last_write = scratch.thread.submit(self._write, pieces, scratch.budget.used)
        try:
            await asyncio.wrap_future(self._last_write)
        except OSError as error:
            self._last_write = None  # its traceback would keep the pieces in memory
            scratch.warn(error)
            return False
        self.size_bytes = size_bytes
        return True

    async def read(self, start: int, end: int) -> bytes:
        return await asyncio.wrap_future(
            self._scratch.thread.submit(os.pread, self.fileno(), end - start, start)
        )

    def close(self) -> None:
        self._is_closed = True
        self._space.release()
        # A write may still be running, and must not reach the next file with this descriptor.
        if not self._scratch.is_closed:
            self._scratch.thread.submit(self._close_file)
        elif self._last_write is not None:
            self._last_write.add_done_callback(lambda _: self._close_file())
        else:
            self._close_file()

    def _write(self, pieces: Sequence[Chunk], used_bytes: int) -> None:
        directory, data = self._scratch.directory, pieces[0] if len(pieces) == 1 else b"".join(pieces)
        if used_bytes <= usable_bytes(directory):
            self._file = self._file or tempfile.TemporaryFile(buffering=0, dir=directory)  # noqa: SIM115
            if os.pwrite(self._file.fileno(), data, self.size_bytes) == len(data):
                return
        raise OSError(errno.ENOSPC, "the disk is almost full")

    def _close_file(self) -> None:
        if self._file is not None:
            self._file.close()
