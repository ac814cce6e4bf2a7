"""Control of the kernel's page cache: what it holds of a file, reads that do not wait, and loading slices.

A range that the page cache lacks is called cold. The functions raise OSError, except for `ColdSlices` and
`load`. They only log errors, because the read that follows finds a moved page, or reports the damage.
"""

import ctypes
import errno
import logging
import mmap
import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from dws.protocol.limits import KIB

#: Linux cuts a larger request to read ahead down to the disk's own limit, which can be this low.
_ADVICE_BYTES: Final = 128 * KIB
#: A Python that was built for an old C library, such as conda's, lacks this flag.
_NOWAIT: Final[int] = getattr(os, "RWF_NOWAIT", 0)
#: A read with that flag needs a second copy. For a larger range, it is cheaper to ask which blocks are cold.
_NOWAIT_MAX_BYTES: Final = 256 * KIB
_MAP_FAILED: Final = ctypes.c_void_p(-1).value
_COLD_BLOCKS: Final = re.compile(rb"\0+")

# Python does not wrap mincore, and does not reveal the address of a read-only map.
_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_void_p
_libc.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_int64)
_libc.mincore.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_char_p)
_libc.munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)


def open_without_read_ahead(path: Path, flags: int = os.O_RDONLY) -> int:
    """Open a file so that a read loads only its own range, and return the descriptor.

    The kernel's read-ahead would load the neighbours of a small page, and more of the large pages of hundreds
    of slow clients than a small host can cache.
    """
    descriptor = os.open(path, flags, 0o644)
    try:
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_RANDOM)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def read_cached(descriptor: int, offset: int, size: int) -> bytes | None:
    """Return a range of a file, or None if a part of it is cold or missing. A miss may begin to load it."""
    if _NOWAIT and size <= _NOWAIT_MAX_BYTES:
        buffer = bytearray(size)
        try:
            return bytes(buffer) if os.preadv(descriptor, [buffer], offset, _NOWAIT) == size else None
        except BlockingIOError:
            return None
        except OSError as error:
            # Some file systems, such as tmpfs and ZFS, do not support the flag.
            if error.errno != errno.EOPNOTSUPP:
                raise
    if cold_ranges(descriptor, offset, offset + size):
        return None
    return data if len(data := os.pread(descriptor, size, offset)) == size else None


def cold_ranges(descriptor: int, start: int, end: int) -> list[tuple[int, int]]:
    """Return the cold parts of a range as (start, end), in whole blocks. This loads nothing."""
    start -= start % mmap.PAGESIZE
    if (size := end - start) <= 0:
        return []
    blocks = ctypes.create_string_buffer(-(-size // mmap.PAGESIZE))
    address = _libc.mmap(None, size, mmap.PROT_READ, mmap.MAP_SHARED, descriptor, start)
    if address != _MAP_FAILED:
        # After a failure of either call, all blocks count as cold, which only makes the caller careful.
        _libc.mincore(address, size, blocks)
        _libc.munmap(address, size)
    spans = (found.span() for found in _COLD_BLOCKS.finditer(blocks.raw))
    return [(start + first * mmap.PAGESIZE, start + last * mmap.PAGESIZE) for first, last in spans]


def begin_loading(descriptor: int, start: int, end: int) -> None:
    """Ask the disk for all cold parts of a range at once, without waiting for them."""
    for first, last in _steps(start, end):
        os.posix_fadvise(descriptor, first, last - first, os.POSIX_FADV_WILLNEED)


def wait_until_loaded(descriptor: int, start: int, end: int) -> None:
    """Wait for the end of what `begin_loading` has begun."""
    for _, last in _steps(start, end):
        os.pread(descriptor, 1, last - 1)


def evict(descriptor: int, start: int, end: int) -> None:
    """Remove the whole blocks in a range from the page cache."""
    os.posix_fadvise(descriptor, start, end - start, os.POSIX_FADV_DONTNEED)


def read_without_caching(descriptor: int, size: int, offset: int) -> bytes:
    """Read like `os.pread`, but leave the page cache as it was. The file must have no read-ahead."""
    cold = cold_ranges(descriptor, offset, offset + size)
    data = os.pread(descriptor, size, offset)
    for start, end in cold:
        evict(descriptor, start, end)
    return data


def _steps(start: int, end: int) -> Iterator[tuple[int, int]]:
    return ((first, min(end, first + _ADVICE_BYTES)) for first in range(start, end, _ADVICE_BYTES))


_log = logging.getLogger("dws.store")

#: The bytes of a file, as (path, start, end).
Slice = tuple[Path, int, int]


class ColdRange(NamedTuple):
    descriptor: int
    start: int
    end: int


class ColdSlices:
    """The parts of some file slices that are not in the page cache. Their files stay open until `close`."""

    def __init__(self, slices: Iterable[Slice]) -> None:
        self.ranges: list[ColdRange] = []
        self._descriptors: dict[Path, int] = {}
        for path, start, end in _merged(slices):
            with _logging_errors():
                if (descriptor := self._descriptors.get(path)) is None:
                    descriptor = self._descriptors[path] = open_without_read_ahead(path)
                cold = cold_ranges(descriptor, start, end)
                self.ranges += [ColdRange(descriptor, *each) for each in cold]

    def steps(self, max_bytes: int, max_ranges: int) -> Iterator[list[ColdRange]]:
        """Divide the cold ranges into groups within these limits. `max_bytes` must be whole blocks."""
        step: list[ColdRange] = []
        step_bytes = 0
        for descriptor, start, end in self.ranges:
            for first in range(start, end, max_bytes):
                size_bytes = min(max_bytes, end - first)
                if step_bytes + size_bytes > max_bytes or len(step) == max_ranges:
                    yield step
                    step, step_bytes = [], 0
                step.append(ColdRange(descriptor, first, first + size_bytes))
                step_bytes += size_bytes
        if step:
            yield step

    def evict(self) -> None:
        """Remove what was cold from the page cache again."""
        with _logging_errors():
            for each in self.ranges:
                evict(*each)

    def close(self) -> None:
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])


def load(ranges: Sequence[ColdRange], on_progress: Callable[[], None]) -> None:
    """Load all ranges in parallel, and call `on_progress` as each one arrives."""
    with _logging_errors():
        for each in ranges:
            begin_loading(*each)
        for each in ranges:
            wait_until_loaded(*each)
            on_progress()


def _merged(slices: Iterable[Slice]) -> list[Slice]:
    """Join the slices that are less than a block apart, so that tiny pages share their system calls."""
    merged: list[Slice] = []
    for path, start, end in sorted(slices):
        if merged and merged[-1][0] == path and start < merged[-1][2] + mmap.PAGESIZE:
            merged[-1] = path, merged[-1][1], max(merged[-1][2], end)
        elif start < end:
            merged.append((path, start, end))
    return merged


@contextmanager
def _logging_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        _log.debug("cannot load a page into the page cache: %s", error)
