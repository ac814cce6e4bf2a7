"""Temporary files for the bodies of slow visitors, so that no thread of a WSGI app has to wait for them."""

import logging
import os
import tempfile
from typing import Final

from msgspec import Struct

from dws.protocol.limits import MIB
from dws.runtime.temporary_space import temporary_directory, usable_bytes

_log = logging.getLogger("dws.app")

_TOTAL_MAX_BYTES: Final = 2048 * MIB
#: An app may produce an endless response, which must not take all of the space.
_FILE_MAX_BYTES: Final = 128 * MIB


class OverflowSpace(Struct):
    """The directory of a worker's temporary files, and the bytes that they may still take."""

    directory: str
    free_bytes: int


def temporary_space() -> OverflowSpace:
    """Return the space for this worker's files, which is none on a read-only system."""
    directory = temporary_directory()
    free_bytes = usable_bytes(directory) if os.access(directory, os.W_OK) else 0
    return OverflowSpace(str(directory), min(free_bytes, _TOTAL_MAX_BYTES))


class Overflow:
    """A queue of bytes in a file without a name. Bytes that the disk refuses stay in memory."""

    def __init__(self, space: OverflowSpace) -> None:
        self._space = space
        self._descriptor: int | None = None
        self._start = self._end = 0
        self._unwritten = b""
        self._has_failed = False

    def __len__(self) -> int:
        return self._end - self._start + len(self._unwritten)

    @property
    def has_room(self) -> bool:
        """False if the caller should stop adding bytes. Those that are already under way still fit."""
        return not self._has_failed and self._end < _FILE_MAX_BYTES and self._space.free_bytes > 0

    def add(self, part: bytes) -> None:
        try:
            while part and not self._has_failed:
                written_bytes = os.pwrite(self._open(), part, self._end)
                self._end += written_bytes
                self._space.free_bytes -= written_bytes
                part = part[written_bytes:]
        except OSError as error:
            self._has_failed = True
            _log.warning("cannot buffer a slow visitor's data in %s: %s", self._space.directory, error)
        self._unwritten += part

    def take(self, max_bytes: int) -> bytes:
        """Remove and return the oldest bytes."""
        if self._start == self._end:
            part, self._unwritten = self._unwritten[:max_bytes], self._unwritten[max_bytes:]
            return part
        part = os.pread(self._open(), max_bytes, self._start)
        self._start += len(part)
        if self._start == self._end:
            self.close()
        return part

    def close(self) -> None:
        """Delete the file, and give its space back."""
        if self._descriptor is not None:
            os.close(self._descriptor)
        self._space.free_bytes += self._end
        self._descriptor, self._start, self._end = None, 0, 0

    def _open(self) -> int:
        if self._descriptor is None:
            with tempfile.TemporaryFile(buffering=0, dir=self._space.directory) as file:
                self._descriptor = os.dup(file.fileno())
        return self._descriptor
