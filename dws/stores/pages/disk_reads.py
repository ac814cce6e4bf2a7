"""File reads that bypass the kernel's page cache, to detect corruption on the disk itself.

Reads use O_DIRECT, the only way to reach the disk under mapped memory: fadvise evicts no mapped page, and
madvise evicts none that a second process has mapped. Direct reads also leave readers' cached data in place.
"""

import errno
import logging
import mmap
import os
from pathlib import Path
from typing import Final, Self

_log = logging.getLogger("dws.store")

#: The offset, length and buffer address of a direct read must be multiples of the disk's block size.
_BLOCK_BYTES: Final = 4096
_PROBE_BYTES: Final = 4096


class DirectReadCheck:
    """A one-time check that O_DIRECT reads really reach a disk. It logs a warning if they do not."""

    def __init__(self) -> None:
        self.is_done = False

    def before(self) -> int:
        """Return how many bytes this thread has read from disk. Pass it to `after` after an O_DIRECT read."""
        return -1 if self.is_done else read_from_disks()

    def after(self, path: Path, before: int) -> None:
        """Call this after an O_DIRECT read: warn if the kernel's disk read counter is still `before`."""
        if before >= 0 and read_from_disks() == before:
            self.warn(path, "serves direct reads from memory or from another host")
        self.is_done = True

    def warn(self, path: Path, why: str) -> None:
        if not self.is_done:
            _log.warning(
                "cannot verify pages directly on disk: the file system of %s %s, so disk corruption may go"
                " undetected", path.parent, why,
            )  # fmt: skip
        self.is_done = True


class DiskReads:
    """A single-threaded reader for a short series of file reads that bypass the OS cache (O_DIRECT).

    It keeps the last file open, because reopening it for each page would delay the serving thread more than
    the read itself. If the file system does not support O_DIRECT, the data may come from the cache.
    """

    def __init__(self, direct_check: DirectReadCheck) -> None:
        self._direct_check = direct_check
        self._path: Path | None = None
        self._descriptor = -1
        self._is_direct = False
        self._buffer = memoryview(b"")
        self._buffered = range(0)  # the bytes of the open file that the last read put into the buffer

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._close()

    def read(self, path: Path, offset: int, size: int) -> memoryview:
        """Read up to `size` bytes of a file into a buffer that the next call reuses. Raises OSError."""
        if not size:
            return memoryview(b"")
        self._buffered = range(0)
        if path != self._path:
            self._open(path)
        first = offset - offset % _BLOCK_BYTES
        last = offset + size + -(offset + size) % _BLOCK_BYTES
        if last - first > len(self._buffer):
            self._buffer = memoryview(
                mmap.mmap(-1, last - first, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
            )
        length = self._fill(path, self._buffer[: last - first], first)
        self._buffered = range(first, first + length)
        return self._buffer[offset - first : min(length, offset - first + size)]

    def already_read(self, path: Path, offset: int, size: int) -> memoryview | None:
        """Return these bytes if the last `read` fetched them too, because they share its disk blocks."""
        if path != self._path or offset not in self._buffered or offset + size > self._buffered.stop:
            return None
        return self._buffer[offset - self._buffered.start :][:size]

    def _open(self, path: Path) -> None:
        self._close()
        self._descriptor, self._is_direct = _open_direct(path, self._direct_check)
        self._path = path

    def _close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._descriptor, self._path = -1, None

    def _fill(self, path: Path, buffer: memoryview, offset: int) -> int:
        if not self._is_direct:
            os.posix_fadvise(self._descriptor, offset, len(buffer), os.POSIX_FADV_DONTNEED)
        before = self._direct_check.before()
        length = 0
        while length < len(buffer):
            count = os.preadv(self._descriptor, [buffer[length:]], offset + length)
            length += count
            if not count or length % _BLOCK_BYTES:
                break  # the end of the file
        if length:
            self._direct_check.after(path, before)
        return length


class DiskProbe:
    """A disk health probe that reads one block of a file, bypassing the cache where possible.

    It keeps the file open, so that running out of file descriptors is not mistaken for a disk failure.
    """

    def __init__(self, path: Path, direct_check: DirectReadCheck) -> None:
        self._path = path
        self._direct_check = direct_check
        self._descriptor = -1
        self._buffer = mmap.mmap(-1, _PROBE_BYTES)  # aligned, as O_DIRECT requires

    def read(self) -> None:
        """Read the file's first block. Not thread-safe. Raises OSError."""
        if self._descriptor < 0:
            self._descriptor, _ = _open_direct(self._path, self._direct_check)
        before = self._direct_check.before()
        os.preadv(self._descriptor, [self._buffer], 0)
        self._direct_check.after(self._path, before)

    def reopen(self) -> None:
        """Let go of a file that was replaced. Another thread may be in `read`. Raises OSError."""
        if self._descriptor >= 0:
            descriptor, _ = _open_direct(self._path, self._direct_check)
            os.dup2(descriptor, self._descriptor, inheritable=False)
            os.close(descriptor)

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1
        self._buffer.close()


def _open_direct(path: Path, direct_check: DirectReadCheck) -> tuple[int, bool]:
    """Open a file for reading. Return its descriptor and whether O_DIRECT is in effect. Raises OSError."""
    try:
        return os.open(path, os.O_RDONLY | os.O_DIRECT), True
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        # For example, an in-memory file system has no disk to read from.
        direct_check.warn(path, "does not support O_DIRECT")
        return os.open(path, os.O_RDONLY), False


def read_from_disks(thread_id: int | None = None) -> int:
    """Return the bytes that a thread (by default, the caller) has requested from disks, or -1 if unknown."""
    thread = "thread-self" if thread_id is None else f"self/task/{thread_id}"
    try:
        text = Path(f"/proc/{thread}/io").read_text("ascii")
    except OSError:
        return -1
    return next((int(line.split()[1]) for line in text.splitlines() if line.startswith("read_bytes:")), -1)
