"""The layout of a large page on disk: one file, or a directory of fragments. All readers go through it.

A fragment is a file that begins with the page's bytes from `start` up to `end`. Its name is `<start>-<end>`
in hexadecimal, so the directory describes itself. A page has fragments if it shares files with other pages
through hard links, as a completed multipart upload does with its parts. A fragment's file may be longer than
its range, and the rest is ignored.
"""

import errno
import os
import re
import shutil
import stat
from array import array
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

_FRAGMENT_NAME: Final = re.compile(r"([0-9a-f]{10})-([0-9a-f]{10})")
#: The number of cached directory listings. Each takes 16 bytes per fragment.
_LISTINGS_MAX: Final = 256


class FileSlice(NamedTuple):
    """The bytes of a file from `start` up to `end`."""

    path: Path
    start: int
    end: int

    @property
    def size(self) -> int:
        return self.end - self.start


def fragment_name(start: int, end: int) -> str:
    return f"{start:010x}-{end:010x}"


def range_of_fragment(name: str) -> tuple[int, int] | None:
    """Return the start and the end that a fragment's name states, or None if the name is not a fragment's."""
    return (int(found[1], 16), int(found[2], 16)) if (found := _FRAGMENT_NAME.fullmatch(name)) else None


def slices_of(page: Path, start: int, end: int) -> Iterator[FileSlice]:
    """Yield the file slices that hold a byte range of the page at the path `page`, in order.

    Raises OSError, which is FileNotFoundError if the page or a fragment in that range is missing.
    """
    status = os.stat(page)
    if not stat.S_ISDIR(status.st_mode):
        yield FileSlice(page, start, end)
        return
    starts, ends = _fragments(page, status.st_ino, status.st_mtime_ns)
    index = bisect_right(ends, start)
    while start < end:
        if index == len(starts) or not starts[index] <= start < ends[index]:
            raise FileNotFoundError(errno.ENOENT, f"no fragment holds byte {start:,}", str(page))
        first, last = starts[index], ends[index]
        yield FileSlice(page / fragment_name(first, last), start - first, min(end, last) - first)
        start, index = last, index + 1


@lru_cache(_LISTINGS_MAX)
def _fragments(directory: Path, inode: int, modified_ns: int) -> tuple[Sequence[int], Sequence[int]]:
    """Return the starts and the ends of a directory's fragments. The inode and the time are part of the cache
    key, because a page may be deleted and stored again with other fragments."""
    ranges = sorted(filter(None, map(range_of_fragment, os.listdir(directory))))
    return array("Q", (start for start, _ in ranges)), array("Q", (end for _, end in ranges))


def read_range(page: Path, start: int, end: int) -> bytes:
    """Return a byte range of a page, or less if it is truncated, and leave no file open. Raises OSError."""
    parts = []
    for piece in slices_of(page, start, end):
        with piece.path.open("rb", buffering=0) as file:
            parts.append(os.pread(file.fileno(), piece.size, piece.start))
    return b"".join(parts)


def has_size(page: Path, size_bytes: int, start: int, end: int) -> bool:
    """Return True if the files with a range of a page of `size_bytes` have valid sizes. Raises OSError."""
    return all(
        each.path.stat().st_size == size_bytes if each.path == page else each.path.stat().st_size >= each.end
        for each in slices_of(page, start, end)
    )


def files_of(page: Path) -> list[Path]:
    """Return all files of a page. Raises OSError."""
    return list(page.iterdir()) if page.is_dir() else [page]


def delete(page: Path) -> None:
    """Delete a page's file or directory, if it exists."""
    if page.is_dir():
        shutil.rmtree(page)
    else:
        page.unlink(missing_ok=True)
