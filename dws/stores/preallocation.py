"""Space that is allocated at the end of an LMDB file before LMDB needs it.

LMDB copies every block that it changes, so even a deletion can grow the file. A separate reserve file would
not help, because the program that fills the disk also takes whatever dws releases.
"""

import errno
import logging
import os
from pathlib import Path
from typing import Final

import lmdb

from dws.protocol.limits import MIB
from dws.runtime.files.store_directory import OUT_OF_SPACE, allocate, free_disk_bytes

_log = logging.getLogger("dws.stores")

#: The file grows by this much more than it must, so that few commits have to extend it.
_STEP_BYTES: Final = MIB
#: Preallocation beyond the minimum leaves this much of the disk free, because compaction needs it.
_LEFT_FREE_BYTES: Final = 48 * MIB
#: The preallocation per byte of the database: a copy of every block, and as much again for history.
_FACTOR: Final = 2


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
