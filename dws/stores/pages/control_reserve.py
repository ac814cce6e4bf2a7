"""The space that a full page store still gives to control records (dws/protocol/capacity.py).

Uploads leave a part of the disk free, but another program can fill that too. So the store also holds a
preallocated file, which becomes a segment when a control record or a deletion finds no free blocks.

The store also holds spare inodes as empty files. If another program has used up all inodes, these let a web
server restart and delete pages.
"""

import logging
import os
from collections.abc import Collection
from pathlib import Path
from typing import Final

from dws.protocol.capacity import is_control_record, reserve_cost
from dws.protocol.limits import MIB
from dws.protocol.names import CONFIG_PREFIX, KEYS_PREFIX
from dws.runtime.files.store_directory import allocate, free_disk_bytes
from dws.stores.interface import Blob
from dws.stores.pages.segments import Segments

_log = logging.getLogger("dws.store")

#: The reserved space. Batches without a configuration record, which any writer can send, get only half.
RESERVE_BYTES: Final = 16 * MIB
_FILE_BYTES: Final = 4 * MIB
#: With this much space for ordinary pages, the account starts again.
_STEP_BYTES: Final = MIB

_SPARE_NAME: Final = "spare-inodes"
_SPARE_COUNT: Final = 8


class ControlReserve:
    """The account of the reserved space, and the file at `path`. Only the writer thread may use it."""

    def __init__(self, path: Path, segments: Segments) -> None:
        self._segments = segments
        self._path = path
        self._used_bytes = 0
        self._is_allocated = False

    def take(self, blobs: Collection[Blob]) -> bool:
        """Charge a batch that does not fit into the store. Return False if it must be refused."""
        if not all(is_control_record(blob.record.name, blob.record.size) for blob in blobs):
            return False
        if any(blob.record.name.startswith(KEYS_PREFIX) for blob in blobs):
            self._used_bytes = 0  # only an admin changes keys, and nothing may prevent a revocation
        has_config = any(blob.record.name.startswith(CONFIG_PREFIX) for blob in blobs)
        cost = sum(reserve_cost(blob.record.size, blob.record.packed_extra) for blob in blobs)
        if self._used_bytes + cost > (RESERVE_BYTES if has_config else RESERVE_BYTES // 2):
            return False
        self._used_bytes += cost
        return True

    def use(self) -> bool:
        """Give the reserve file to the segments. Return False if it is in use already."""
        self._is_allocated = False
        return self._segments.use_reserve()

    def refill(self, quota_free: int, disk_free: int) -> None:
        """Restore the reserve if possible, given the bytes that the quota and the disk leave for uploads."""
        if min(quota_free, disk_free) >= _STEP_BYTES:
            self._used_bytes = 0
        store = self._path.parent
        if disk_free <= 0 and release_spare_inodes(store):
            self._is_allocated = False
        elif not self._is_allocated and free_disk_bytes(store) >= 2 * _FILE_BYTES:
            try:
                self._allocate()
                if disk_free > 0:
                    hold_spare_inodes(store)
                    self._is_allocated = True
            except OSError as error:
                self._is_allocated = True  # a failure is not retried at every commit
                _log.warning("cannot reserve space for a full disk in %s: %s", self._path, error)

    def _allocate(self) -> None:
        # A file that is too small must not pass for the reserve.
        partial = self._path if self._path.exists() else self._path.with_suffix(".new")
        allocate(partial, _FILE_BYTES)
        partial.replace(self._path)
        self._segments.is_on_reserve = False


def inodes_of(disk: os.statvfs_result) -> tuple[int, int]:
    """Return the numbers of all inodes and of free ones. Both are 0 if there is no limit, as on btrfs."""
    return (disk.f_files, disk.f_favail) if 0 <= disk.f_favail <= disk.f_files else (0, 0)


def lacks_inodes(disk: os.statvfs_result, needed: int) -> bool:
    total, free = inodes_of(disk)
    return total > 0 and free < needed


def hold_spare_inodes(store: Path) -> None:
    (store / _SPARE_NAME).mkdir(exist_ok=True)
    for number in range(_SPARE_COUNT):
        (store / _SPARE_NAME / str(number)).touch()


def release_spare_inodes(store: Path) -> bool:
    """Give the spare inodes back if the file system is short of them. Return True if it is."""
    is_short = lacks_inodes(os.statvfs(store), _SPARE_COUNT)
    if is_short:
        for number in range(_SPARE_COUNT):
            (store / _SPARE_NAME / str(number)).unlink(missing_ok=True)
    return is_short
