"""Storage of large pages, each in its own file or directory of fragments.

File names are derived from hashes, never directly from page names.

    pages/<bucket, 2 hex>/<key, 32 hex>-<version, 16 hex>   one immutable page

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
import threading
from array import array
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

from dws.runtime.files.store_directory import make_directory, sync_directory
from dws.stores.disk.page_cache import open_without_read_ahead, read_cached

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


OPEN_FILES_MAX: Final = 64  # others are reopened on demand
FILE_NAME: Final = re.compile(r"(?P<page>[0-9a-f]{32})-(?P<version>[0-9a-f]{16})")


def file_name(key: bytes) -> str:
    """Return the name of the file of the page with this record key."""
    return f"{key[9:].hex()}-{key[1:9].hex()}"


def page_path(data: Path, key: bytes) -> Path:
    """Return the path of the page with this record key in a web server's data directory."""
    return data / f"pages/{key[0]:02x}/{file_name(key)}"


class _Open:
    """An open page file, with the number of threads that are reading it."""

    __slots__ = ("descriptor", "dropped", "readers")

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.readers = 0
        self.dropped = False


class PageFiles:
    """The files of large pages. One thread adds and removes files; any thread may read."""

    def __init__(self, directory: Path, *, make: bool = True) -> None:
        """Durably create any missing directories. Read-only processes pass `make=False` to skip this."""
        self.directory = directory
        self._fanout = [directory / f"{number:02x}" for number in range(256)]
        self._lock = threading.Lock()
        self._open: OrderedDict[tuple[bytes, str], _Open] = OrderedDict()  # by page and file name
        self._removals = 0
        if not make:
            return
        make_directory(directory)
        found = set(os.listdir(directory))
        for each in self._fanout:
            if each.name not in found:
                each.mkdir()
        sync_directory(directory)

    def path(self, key: bytes) -> Path:
        return self._fanout[key[0]] / file_name(key)

    def keys_in(self, number: int) -> set[bytes]:
        """Return the keys of the pages in one page directory. Files with other names are ignored."""
        names = map(FILE_NAME.fullmatch, os.listdir(self._fanout[number]))
        return {bytes([number]) + bytes.fromhex(each["version"] + each["page"]) for each in names if each}

    def add(self, key: bytes, staged: Path) -> None:
        """Rename an upload file to its final path. It is durable only after a sync of the directory."""
        path = self.path(key)
        delete(path)  # an orphan that a crash has left
        staged.rename(path)

    def undo_add(self, key: bytes, staged: Path) -> None:
        """Move a page's file back to its temporary upload path, to roll back a failed transaction."""
        self.path(key).rename(staged)

    def directories(self, keys: Iterable[bytes]) -> list[Path]:
        """Return the directories that hold these pages."""
        return [self._fanout[number] for number in {key[0] for key in keys}]

    def remove(self, key: bytes) -> None:
        """Delete a page's files. Reads of a file that are in progress still complete."""
        # Unlink first: a reader that opened a file earlier has then registered it, or notices `_forget`.
        delete(self.path(key))
        self._forget(key)

    def slices(self, key: bytes, start: int, end: int) -> Iterator[FileSlice]:
        """Yield the file slices that hold a byte range of a page. Raises OSError, including ENOENT."""
        return slices_of(self.path(key), start, end)

    def read(self, key: bytes, offset: int, length: int) -> bytes:
        """Return `length` bytes of a page (fewer if it is truncated). Raises OSError, including ENOENT."""
        return b"".join([self.read_slice(key, each) for each in self.slices(key, offset, offset + length)])

    def read_cached(self, key: bytes, offset: int, length: int) -> bytes | None:
        """Return a range of a page if one open file holds it, and it is in the page cache. Raises OSError."""
        with self._lock:
            names = [name for page, name in self._open if page == key]
        for name in names:
            start, end = range_of_fragment(name) or (0, offset + length)
            if start <= offset and offset + length <= end and (opened := self._acquire_open((key, name))):
                try:
                    return read_cached(opened.descriptor, offset - start, length)
                finally:
                    self._release(opened)
        return None

    def read_slice(self, key: bytes, piece: FileSlice) -> bytes:
        opened = self._acquire(key, piece.path)
        try:
            return os.pread(opened.descriptor, piece.size, piece.start)
        finally:
            self._release(opened)

    def links_to(self, key: bytes) -> Iterator[bytes]:
        """Yield the keys of the other pages that share a file with this page through a hard link.

        Lists all page directories if one of its files has more than one link. Raises OSError.
        """
        path = self.path(key)
        shared = {status.st_ino for status in map(os.stat, files_of(path)) if status.st_nlink > 1}
        if not shared:
            return
        for number, directory in enumerate(self._fanout):
            with os.scandir(directory) as entries:
                names = [entry.name for entry in entries if not shared.isdisjoint(_inodes(entry))]
            for name in names:
                if name != path.name and (parts := FILE_NAME.fullmatch(name)):
                    yield bytes([number]) + bytes.fromhex(parts["version"] + parts["page"])

    def close(self) -> None:
        with self._lock:
            for opened in self._open.values():
                os.close(opened.descriptor)
            self._open.clear()

    def _acquire(self, key: bytes, file: Path) -> _Open:
        name = key, file.name
        if (opened := self._acquire_open(name)) is not None:
            return opened
        removals = self._removals
        # Opening may wait for the disk, and the event loop needs the lock.
        opened = _Open(open_without_read_ahead(file))
        opened.readers = 1
        with self._lock:
            # The file may have been deleted meanwhile, or opened by another thread.
            opened.dropped = removals != self._removals or name in self._open
            if not opened.dropped:
                self._open[name] = opened
            oldest = self._open.popitem(last=False)[1] if len(self._open) > OPEN_FILES_MAX else None
        if oldest is not None:
            self._drop(oldest)
        return opened

    def _acquire_open(self, name: tuple[bytes, str]) -> _Open | None:
        with self._lock:
            if (opened := self._open.get(name)) is not None:
                self._open.move_to_end(name)
                opened.readers += 1
            return opened

    def _release(self, opened: _Open) -> None:
        with self._lock:
            opened.readers -= 1
            last = opened.dropped and not opened.readers
        if last:
            os.close(opened.descriptor)

    def _forget(self, key: bytes) -> None:
        with self._lock:
            self._removals += 1
            files = [self._open.pop(name) for name in list(self._open) if name[0] == key]
        for opened in files:
            self._drop(opened)

    def _drop(self, opened: _Open) -> None:
        """Close a file that left the descriptor cache, or let its last reader close it. The close runs
        outside the lock, because closing a large deleted file blocks until its space is freed."""
        with self._lock:
            opened.dropped = True
            idle = not opened.readers
        if idle:
            os.close(opened.descriptor)


def _inodes(page: os.DirEntry[str]) -> list[int]:
    if not page.is_dir():
        return [page.inode()]
    with os.scandir(page) as fragments:
        return [each.inode() for each in fragments]
