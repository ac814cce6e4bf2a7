"""Bytes of files as the disk has them, not as memory does: for finding damage.

What lives here: reading past the kernel's cache. What must not: which bytes are wanted, and what is right.

Reads are direct (O_DIRECT). Nothing else gets at the disk below a page that a process has mapped: fadvise
drops no such page, and madvise drops none that a second process has mapped, too. And what readers want in
memory stays there.
"""

import errno
import logging
import mmap
import os
from pathlib import Path
from typing import Final, Self

_log = logging.getLogger("dws.store")

#: Where a direct read begins, how long it is, and where its buffer lies: multiples of a disk's block.
_BLOCK_BYTES: Final = 4096
_PROBE_BYTES: Final = 4096


class Doubts:
    """Of a file system, whether it reads from a disk at all. It is said once if it does not."""

    def __init__(self) -> None:
        self.are_settled = False

    def before(self) -> int:
        """To be handed to `after` with a direct read in between."""
        return -1 if self.are_settled else _read_from_disks()

    def after(self, path: Path, before: int) -> None:
        """A direct read has brought something."""
        if before >= 0 and _read_from_disks() == before:
            self.tell(path, "answers from memory, or from another machine")
        self.are_settled = True

    def tell(self, path: Path, why: str) -> None:
        if not self.are_settled:
            _log.warning(
                "what is in memory is not read back from a disk, since the file system of %s %s: damage on a"
                " disk below may stay hidden", path.parent, why,
            )  # fmt: skip
        self.are_settled = True


class DiskReads:
    """For one thread, and a few reads: each file stays open until another one is read, since to open and
    close it for each page would take longer from the thread that serves than to read it.

    Where a file system has no direct reads, or answers them from memory, it reads what the kernel gives.
    """

    def __init__(self, doubts: Doubts) -> None:
        self._doubts = doubts
        self._path: Path | None = None
        self._descriptor = -1
        self._is_direct = False
        self._buffer = memoryview(b"")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._close()

    def read(self, path: Path, offset: int, size: int) -> memoryview:
        """Short only at the end of the file. Good until the next call. Raises OSError."""
        if not size:
            return memoryview(b"")
        if path != self._path:
            self._open(path)
        first = offset - offset % _BLOCK_BYTES
        last = offset + size + -(offset + size) % _BLOCK_BYTES
        if last - first > len(self._buffer):
            self._buffer = memoryview(
                mmap.mmap(-1, last - first, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
            )
        length = self._fill(path, self._buffer[: last - first], first)
        return self._buffer[offset - first : min(length, offset - first + size)]

    def _open(self, path: Path) -> None:
        self._close()
        self._descriptor, self._is_direct = _open_direct(path)
        self._path = path
        if not self._is_direct:
            self._doubts.tell(path, "has no direct reads")

    def _close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._descriptor, self._path = -1, None

    def _fill(self, path: Path, buffer: memoryview, offset: int) -> int:
        """Read from `offset` on; how many bytes there were."""
        if not self._is_direct:
            os.posix_fadvise(self._descriptor, offset, len(buffer), os.POSIX_FADV_DONTNEED)
        before = self._doubts.before()
        length = 0
        while length < len(buffer):
            count = os.preadv(self._descriptor, [buffer[length:]], offset + length)
            length += count
            if not count or length % _BLOCK_BYTES:
                break  # the end of the file
        if length:
            self._doubts.after(path, before)
        return length


def put_out_of_memory(path: Path) -> None:
    """Have the next readers get a file from the disk, as far as it is written and nobody has it mapped.
    Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    finally:
        os.close(descriptor)


class DiskProbe:
    """Reads a little of a file from its disk, past the kernel's cache where the file system can. It keeps the
    file open, since a process that has run out of descriptors has no broken disk."""

    def __init__(self, path: Path, doubts: Doubts) -> None:
        self._path = path
        self._doubts = doubts
        self._descriptor = -1
        self._buffer = mmap.mmap(-1, _PROBE_BYTES)  # aligned, as a direct read wants it

    def read(self) -> None:
        """Raises OSError. For one thread at a time."""
        if self._descriptor < 0:
            self._descriptor, is_direct = _open_direct(self._path)
            if not is_direct:
                self._doubts.tell(self._path, "has no direct reads")
        before = self._doubts.before()
        os.preadv(self._descriptor, [self._buffer], 0)
        self._doubts.after(self._path, before)

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1
        self._buffer.close()


def _open_direct(path: Path) -> tuple[int, bool]:
    """For reading, and whether that is direct. Raises OSError."""
    try:
        return os.open(path, os.O_RDONLY | os.O_DIRECT), True
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        # A file system in memory, say: there is no disk to ask.
        return os.open(path, os.O_RDONLY), False


def _read_from_disks() -> int:
    """Bytes that this thread has had read from disks; -1 if this kernel does not tell."""
    try:
        told = Path("/proc/thread-self/io").read_text("ascii")
    except OSError:
        return -1
    return next((int(line.split()[1]) for line in told.splitlines() if line.startswith("read_bytes:")), -1)
