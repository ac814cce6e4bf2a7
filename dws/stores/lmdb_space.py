"""The size of an LMDB file: space is allocated at its end before LMDB needs it, and free blocks are returned.

LMDB copies every block that it changes, so even a deletion can grow the file. A separate reserve file would
not help, because the program that fills the disk also takes whatever dws releases.

LMDB reuses free blocks, but never returns them to the file system. To shrink a file, its rows are copied to
a new file in short steps, between the store's own writes. A row that changes after it was copied is copied
again. The last step renames the copy over the file, so a crash leaves one complete file or the other. The
copy has the same format, and its rows keep their checksums.
"""

import errno
import logging
import os
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import lmdb

from dws.errors import DwsError
from dws.protocol.limits import MIB
from dws.runtime.files.store_directory import (
    OUT_OF_SPACE,
    SyncFailed,
    allocate,
    free_disk_bytes,
    installation_lock,
    lock_file_of,
    sync_directory,
)

_log = logging.getLogger("dws.stores")

#: The file grows by this much more than it must, so that few commits have to extend it.
_STEP_BYTES: Final = MIB
#: Preallocation beyond the minimum leaves this much of the disk free, because compaction needs it.
_LEFT_FREE_BYTES: Final = 48 * MIB
#: The preallocation per byte of the database: a copy of every block, and as much again for history.
_FACTOR: Final = 2

#: A file shrinks if more than half of it is free, and at least this much. Each copy therefore follows writes
#: or deletions of at least its own size.
_GAIN_MIN_BYTES: Final = 4 * MIB
#: A copy begins only after the data has kept its size for this long, and so not in the middle of a purge.
SETTLE_S: Final = 3.0
#: The data has kept its size if it has changed by at most this share.
_SETTLED_SHARE: Final = 1 / 16
#: The time for which a step copies new rows, and the time between steps, which is left for writes.
_STEP_S: Final = 0.025
_PAUSE_S: Final = 0.025
#: The interval between the end of a copy and the next one.
_REST_S: Final = 60.0

#: The name of a database, and the key of one of its rows.
RowKey = tuple[bytes, bytes]


class Preallocation:
    """The preallocation of one LMDB file. Its methods, except `room_bytes`, are for the writing thread."""

    def __init__(self, environment: lmdb.Environment, min_bytes: int, max_bytes: int) -> None:
        self.path = Path(environment.path())
        self.min_bytes = min_bytes
        self._max_bytes = max_bytes
        self.is_short = False
        """True if the disk could not give the last `refill` all that it wanted."""
        self.live_bytes = self.reusable_bytes = 0
        """The size of the blocks that held rows at the last `refill`, and of the free blocks between them."""
        self.follow(environment)

    def follow(self, environment: lmdb.Environment) -> None:
        """Continue with the file that is now at `path`, and whose databases all exist."""
        self.environment = environment
        with environment.begin() as txn:
            names = list(txn.cursor().iternext(values=False))
        self.databases = {name: environment.open_db(name, create=False) for name in names}
        self.file_bytes = self.path.stat().st_size
        self.refill()

    def refill(self) -> None:
        """Extend the file as far as the disk allows. Call this after each write transaction."""
        data_bytes = used_bytes(self.environment)
        with self.environment.begin() as txn:
            stats = [txn.stat(database) for database in self.databases.values()]
        self.live_bytes = sum(
            it["psize"] * (it["branch_pages"] + it["leaf_pages"] + it["overflow_pages"]) for it in stats
        )
        self.reusable_bytes = data_bytes - self.live_bytes
        wanted_bytes = data_bytes + min(self.min_bytes + _FACTOR * data_bytes, self._max_bytes)
        if self.file_bytes < wanted_bytes:
            affordable_bytes = self.file_bytes + free_disk_bytes(self.path) - _LEFT_FREE_BYTES
            size_bytes = max(data_bytes + self.min_bytes, min(wanted_bytes + _STEP_BYTES, affordable_bytes))
            try:
                allocate(self.path, size_bytes)
            except OSError as error:
                if not self.is_short:
                    _log.warning("%s cannot grow, and uses its reserved space: %s", self.path, error)
            self.file_bytes = self.path.stat().st_size
        self.is_short = self.file_bytes < wanted_bytes

    def room_bytes(self) -> int:
        """Return the space that the rows do not occupy, in the file and on its disk."""
        return self.file_bytes - self.live_bytes + free_disk_bytes(self.path)

    def make_room(self) -> int:
        """Return the size of a compact copy with the minimum preallocation, or 0 if the disk cannot hold it.

        If necessary, the file gives up its own preallocation. Its free blocks must be able to replace that.
        """
        size_bytes, data_bytes = self.live_bytes + self.min_bytes, used_bytes(self.environment)
        if (missing_bytes := size_bytes + _STEP_BYTES - free_disk_bytes(self.path)) > 0:
            if self.file_bytes - missing_bytes < data_bytes:
                return 0
            os.truncate(self.path, self.file_bytes - missing_bytes)
            self.file_bytes -= missing_bytes
        return size_bytes


def used_bytes(environment: lmdb.Environment) -> int:
    """Return the size of a file up to LMDB's last block. Raises lmdb.CorruptedError if that is impossible."""
    size_bytes: int = (environment.info()["last_pgno"] + 1) * environment.stat()["psize"]
    # LMDB does not write the free blocks at the end, so a healthy file may be a little shorter.
    if not (file := Path(environment.path())).exists() or size_bytes > 2 * file.stat().st_size + _STEP_BYTES:
        raise lmdb.CorruptedError(f"{file.name} is missing, or shorter than its header says")
    return size_bytes


def is_out_of_space(error: Exception, directory: Path) -> bool:
    """Return True if an error means that the directory's disk or an LMDB map is full, and not damaged."""
    if isinstance(error, OSError):
        return error.errno in OUT_OF_SPACE
    if not isinstance(error, lmdb.Error):
        return False
    # LMDB reports a short write as EIO, and has no class for an exceeded quota.
    if os.strerror(errno.EIO) in str(error):
        return free_disk_bytes(directory) < _LEFT_FREE_BYTES
    return isinstance(error, lmdb.MapFullError | lmdb.DiskError) or os.strerror(errno.EDQUOT) in str(error)


class _Copy:
    """A copy of all databases of a file, which is made in the order of their names and keys."""

    def __init__(self, source: Preallocation, target: lmdb.Environment) -> None:
        self._source, self.target = source.environment, target
        self._databases = {name: (it, target.open_db(name)) for name, it in source.databases.items()}
        self._left = sorted(self._databases)
        self._reached: RowKey = (b"", b"")
        self._outdated: set[RowKey] = set()

    def note(self, changed: Iterable[RowKey]) -> None:
        self._outdated.update(row for row in changed if not self._left or row <= self._reached)

    def advance(self, until: float) -> bool:
        """Durably copy the changed rows, and further ones until that time. Return True if none is left."""
        with self._source.begin() as source, self.target.begin(write=True) as target:
            for name, key in sorted(self._outdated):
                original, copy = self._databases[name]
                if (value := source.get(key, db=original)) is None:
                    target.delete(key, db=copy)
                else:
                    target.put(key, value, db=copy)
            self._outdated.clear()
            while self._left and self._append(self._left[0], source, target, until):
                del self._left[0]
        return not self._left

    def _append(
        self, name: bytes, source: "lmdb.Transaction[bytes]", target: "lmdb.Transaction[bytes]", until: float
    ) -> bool:
        original, copy = self._databases[name]
        rows, end = source.cursor(original), target.cursor(copy)
        last = self._reached[1] if self._reached[0] == name else b""
        for key, value in rows if rows.set_range(last + b"\0") else ():
            if not end.put(key, value, append=True):
                raise lmdb.CorruptedError("its rows are out of order")
            self._reached = name, key
            if time.monotonic() >= until:
                return False
        if source.stat(original)["entries"] != target.stat(copy)["entries"]:
            raise lmdb.CorruptedError("some of its rows cannot be found")
        return True


class Shrinker:
    """Shrinks one file. Its methods must not run at the same time as a write, or as each other.

    Args:
        open_file: Opens a file for writing, in the same way as the store does.
        adopt: Makes the store continue with the new file. It must not close the old one, which other threads
            may be reading. That file closes when its last transaction ends.
    """

    def __init__(
        self, space: Preallocation, open_file: Callable[[Path], lmdb.Environment],
        adopt: Callable[[lmdb.Environment], None], clock: Callable[[], float] = time.monotonic,
    ) -> None:  # fmt: skip
        self._space = space
        self._open_file = open_file
        self._adopt = adopt
        self._clock = clock
        self._path = space.path.with_name(f"{space.path.name}.shrinking")
        self._copy: _Copy | None = None
        self._replaced: lmdb.Environment | None = None
        self._seen_bytes = -_GAIN_MIN_BYTES
        self._due_at = self._rested_at = 0.0
        self.close()

    def note(self, changed: Iterable[RowKey]) -> None:
        """Record the rows that a transaction has written or deleted. Call this after every commit."""
        if self._copy is not None:
            self._copy.note(changed)

    def step(self) -> float | None:
        """Do the work that is due. Return the seconds until more is, or None if not before the next write.

        A copy that fails is deleted and tried again later. Raises SyncFailed if the store must be reopened.
        """
        if (now := self._clock()) < self._due_at:
            return self._due_at - now
        if self._replaced is not None:
            # Freeing a large file is slow, so this thread does it, after the readers have moved on.
            self._replaced = None
            self._space.refill()
        if self._copy is None and self._space.reusable_bytes < max(_GAIN_MIN_BYTES, self._space.live_bytes):
            return None
        try:
            if self._copy is None:
                self._begin_if_due(now)
            elif self._copy.advance(time.monotonic() + _STEP_S):
                # While a check has the file open, later steps keep the copy current.
                with suppress(BlockingIOError), installation_lock(self._path.parent, waits=False):
                    self._install(self._copy)
                    self._rested_at = now + _REST_S
        except SyncFailed:
            raise
        except (DwsError, OSError, lmdb.Error) as error:
            _log.warning("cannot shrink %s now: %s", self._space.path, error)
            self._rested_at = now + _REST_S
            self.close()
        wait_s = SETTLE_S if self._copy is None else _PAUSE_S
        self._due_at = self._clock() + wait_s
        return wait_s

    def close(self) -> None:
        """Delete an unfinished copy. If the disk refuses that, the next start does it."""
        if self._copy is not None:
            self._copy.target.close()
        self._copy = self._replaced = None
        for file in (self._path, lock_file_of(self._path)):
            with suppress(OSError):
                file.unlink()

    def _begin_if_due(self, now: float) -> None:
        before_bytes, self._seen_bytes = self._seen_bytes, self._space.live_bytes
        change = abs(self._seen_bytes - before_bytes) / max(_GAIN_MIN_BYTES, self._seen_bytes)
        if change <= _SETTLED_SHARE and now >= self._rested_at and (size_bytes := self._space.make_room()):
            self._path.unlink(missing_ok=True)
            self._copy = _Copy(self._space, self._open_file(self._path))
            allocate(self._path, size_bytes)

    def _install(self, copy: _Copy) -> None:
        space, before_bytes = self._space, self._space.file_bytes
        # Rows may have been deleted since the copy's space was allocated.
        needed_bytes = used_bytes(copy.target) + space.min_bytes
        os.truncate(self._path, min(needed_bytes, self._path.stat().st_size))
        copy.target.close()
        self._copy, self._replaced = None, space.environment
        try:
            # Readers of the old file keep its lock file, so the new file needs another one.
            os.replace(lock_file_of(self._path), lock_file_of(space.path))
            os.replace(self._path, space.path)
            sync_directory(space.path.parent)
            self._adopt(environment := self._open_file(space.path))
            space.follow(environment)
        except (DwsError, OSError, lmdb.Error) as error:
            raise SyncFailed(f"cannot replace {space.path} with its smaller copy: {error}") from error
        _log.info("shrank %s from %d to %d MiB", space.path, before_bytes // MIB, space.file_bytes // MIB)
