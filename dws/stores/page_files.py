"""Storage of large pages, one file each, and of the temporary (staged) files that receive uploads.

File names are derived from hashes, never directly from page names.

    staging/<handle>                            an unfinished upload, deleted when the store is next opened
    pages/<bucket, 2 hex>/<key, 32 hex>-<version, 16 hex>   one immutable page
"""

import os
import re
import threading
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from dws.limits import MIB
from dws.stores.disk_reads import evict_from_cache
from dws.stores.store_directory import make_directory, sync_directory, sync_file

OPEN_FILES_MAX: Final = 64  # for staged files and page files each; others are reopened on demand
# A staged file is synced as it grows, so that its commit has at most this much left to sync.
SYNC_EVERY_BYTES: Final = 16 * MIB
_FILE_NAME: Final = re.compile(r"(?P<page>[0-9a-f]{32})-(?P<version>[0-9a-f]{16})")


class Gap(Exception):
    """A write to a temporary upload file was rejected: it starts past the end, or the file is read-only."""


class _Staged:
    """A temporary upload file, with its size and the number of bytes not yet synced."""

    __slots__ = ("descriptor", "is_link", "path", "size", "unsynced")

    def __init__(self, path: Path) -> None:
        self.path = path
        self.is_link = False
        self.size = 0
        self.unsynced = 0
        self.descriptor = -1

    def open(self) -> None:
        if self.descriptor < 0:
            self.descriptor = os.open(self.path, os.O_RDWR | os.O_CREAT, 0o644)

    def sync(self) -> None:
        if self.unsynced:
            self.open()
            sync_file(self.descriptor, self.path)
            self.unsynced = 0

    def close(self) -> None:
        if self.descriptor >= 0:
            os.close(self.descriptor)
            self.descriptor = -1


class StagedFiles:
    """Temporary files that receive uploads until they are committed or discarded. Writer thread only."""

    def __init__(self, directory: Path) -> None:
        """Create the staging directory, or delete the files that a previous run left in it."""
        self.directory = directory
        self.bytes = 0  # of all staged files
        self._files: dict[int, _Staged] = {}
        self._open: OrderedDict[int, _Staged] = OrderedDict()
        make_directory(directory)
        for entry in os.scandir(directory):
            os.unlink(entry.path)

    def size(self, handle: int) -> int | None:
        """Return the size of a temporary upload file, or None if it does not exist."""
        staged = self._files.get(handle)
        return None if staged is None else staged.size

    def path(self, handle: int) -> Path:
        return self._files[handle].path

    def write(self, handle: int, offset: int, data: bytes | memoryview) -> None:
        """Write `data` at `offset`, which must not be past the end of the file. The write is not yet durable.
        Raises Gap, OSError (including ENOSPC) or SyncFailed."""
        staged = self._files.get(handle)
        size = 0 if staged is None else staged.size
        if offset > size:
            raise Gap(f"offset {offset:,} is past the end of the upload, which has {size:,} bytes")
        if staged is None:
            staged = self._files[handle] = _Staged(self.directory / str(handle))
        elif staged.is_link:
            raise Gap("cannot write to an upload file that is a hard link to a stored page")
        self._opened(handle, staged)
        view = memoryview(data).cast("B")
        while view:
            written = os.pwrite(staged.descriptor, view, offset)
            offset += written
            view = view[written:]
            staged.unsynced += written
            self.bytes += max(0, offset - staged.size)
            staged.size = max(staged.size, offset)
        if staged.unsynced >= SYNC_EVERY_BYTES:
            staged.sync()

    def link(self, handle: int, page: Path, size_bytes: int) -> None:
        """Create a temporary upload file as a hard link to a stored page's file. Raises OSError."""
        staged = _Staged(self.directory / str(handle))
        os.link(page, staged.path)
        staged.is_link = True
        # The content is already durable, but the new link count still needs a sync.
        staged.size = staged.unsynced = size_bytes
        self._files[handle] = staged
        self.bytes += size_bytes

    def read(self, handle: int) -> bytes:
        """Return the whole content of a temporary upload file. Use this only for small pages."""
        staged = self._files[handle]
        self._opened(handle, staged)
        return os.pread(staged.descriptor, staged.size, 0)

    def sync(self, handle: int) -> None:
        self._files[handle].sync()

    def discard(self, handle: int, *, moved: bool = False) -> None:
        """Forget a temporary upload file, if it exists, and delete it unless it was `moved` into the store.
        """
        staged = self._files.pop(handle, None)
        if staged is None:
            return
        self._open.pop(handle, None)
        self.bytes -= staged.size
        if not moved:
            staged.path.unlink()
        staged.close()

    def close(self) -> None:
        for staged in self._files.values():
            staged.close()

    def _opened(self, handle: int, staged: _Staged) -> None:
        """Open a temporary upload file. If too many are open, close the least recently used one, after
        syncing it, because closing an unsynced descriptor could lose a write error."""
        staged.open()
        self._open[handle] = staged
        self._open.move_to_end(handle)
        if len(self._open) > OPEN_FILES_MAX:
            _, oldest = self._open.popitem(last=False)
            oldest.sync()
            oldest.close()


class _Open:
    """An open page file, with the number of threads that are reading it."""

    __slots__ = ("descriptor", "dropped", "readers")

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.readers = 0
        self.dropped = False


class PageFiles:
    """The files of large pages, one per page. One thread adds and removes files; any thread may read."""

    def __init__(self, directory: Path, *, make: bool = True) -> None:
        """Durably create any missing directories. Read-only processes pass `make=False` to skip this."""
        self.directory = directory
        self._fanout = [directory / f"{number:02x}" for number in range(256)]
        self._lock = threading.Lock()
        self._open: OrderedDict[bytes, _Open] = OrderedDict()
        if not make:
            return
        make_directory(directory)
        found = set(os.listdir(directory))
        for each in self._fanout:
            if each.name not in found:
                each.mkdir()
        sync_directory(directory)

    def path(self, key: bytes) -> Path:
        return self._fanout[key[0]] / f"{key[9:].hex()}-{key[1:9].hex()}"

    def reconcile(self, number: int, held: set[bytes]) -> set[bytes]:
        """Compare one page directory with the keys in the index (`held`) after a crash. Delete the files that
        are not in the index, and return the keys whose files are missing."""
        missing = {self.path(key).name: key for key in held}
        for entry in os.scandir(self._fanout[number]):
            if missing.pop(entry.name, None) is None:
                os.unlink(entry.path)
        return set(missing.values())

    def add(self, key: bytes, staged: Path) -> None:
        """Rename a synced upload file to its final path. The rename is durable only after `sync_names`."""
        staged.rename(self.path(key))

    def undo_add(self, key: bytes, staged: Path) -> None:
        """Move a page's file back to its temporary upload path, to roll back a failed transaction."""
        self.path(key).rename(staged)

    def sync_names(self, keys: Iterable[bytes]) -> None:
        """Sync the directories of the added files, so that their names are durable."""
        for number in {key[0] for key in keys}:
            sync_directory(self._fanout[number])

    def remove(self, key: bytes) -> None:
        """Delete a page's file. Reads in progress still complete."""
        # Unlink first: any reader that opened the file earlier has then registered it before `_forget`.
        self.path(key).unlink(missing_ok=True)
        self._forget(key)

    def read(self, key: bytes, offset: int, length: int) -> bytes:
        """Return `length` bytes of a page (fewer at end of file). Raises OSError, including ENOENT."""
        opened = self._acquire(key)
        try:
            return os.pread(opened.descriptor, length, offset)
        finally:
            self._release(opened)

    def size(self, key: bytes) -> int:
        """Return the size of a page's file. Raises OSError."""
        return os.stat(self.path(key)).st_size

    def links_to(self, key: bytes) -> Iterator[bytes]:
        """Yield the keys of the other pages whose files are hard links to this page's file.

        Lists all page directories if the file has more than one link. Raises OSError.
        """
        path = self.path(key)
        status = path.stat()
        if status.st_nlink == 1:
            return
        for number, directory in enumerate(self._fanout):
            with os.scandir(directory) as entries:
                names = [entry.name for entry in entries if entry.inode() == status.st_ino]
            for name in names:
                if name != path.name and (parts := _FILE_NAME.fullmatch(name)):
                    yield bytes([number]) + bytes.fromhex(parts["version"] + parts["page"])

    def forget(self, key: bytes) -> None:
        """Evict a page's file from the kernel's page cache. Raises OSError."""
        evict_from_cache(self.path(key))

    def close(self) -> None:
        with self._lock:
            for opened in self._open.values():
                os.close(opened.descriptor)
            self._open.clear()

    def _acquire(self, key: bytes) -> _Open:
        oldest = None
        with self._lock:
            opened = self._open.get(key)
            if opened is None:
                opened = self._open[key] = _Open(os.open(self.path(key), os.O_RDONLY))
                if len(self._open) > OPEN_FILES_MAX:
                    _, oldest = self._open.popitem(last=False)
            else:
                self._open.move_to_end(key)
            opened.readers += 1
        if oldest is not None:
            self._drop(oldest)
        return opened

    def _release(self, opened: _Open) -> None:
        with self._lock:
            opened.readers -= 1
            last = opened.dropped and not opened.readers
        if last:
            os.close(opened.descriptor)

    def _forget(self, key: bytes) -> None:
        with self._lock:
            opened = self._open.pop(key, None)
        if opened is not None:
            self._drop(opened)

    def _drop(self, opened: _Open) -> None:
        """Close a file that left the descriptor cache, or let its last reader close it. The close runs
        outside the lock, because closing a large deleted file blocks until its space is freed."""
        with self._lock:
            opened.dropped = True
            idle = not opened.readers
        if idle:
            os.close(opened.descriptor)
