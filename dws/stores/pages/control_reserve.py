"""The space that a full page store still gives to control records (dws/protocol/control.py).

Uploads leave a part of the disk free, but another program can fill that too. So the store also holds a
preallocated file, which it shrinks when a control record or a deletion finds no free blocks.
"""

import logging
import os
from collections.abc import Collection
from pathlib import Path
from typing import Final

from dws.protocol.control import is_control_record, reserve_cost
from dws.protocol.limits import MIB
from dws.protocol.names import CONFIG_PREFIX, KEYS_PREFIX
from dws.stores.interface import Blob
from dws.stores.pages.inodes import hold_spare_inodes, release_spare_inodes

_log = logging.getLogger("dws.store")

#: The reserved space. Batches without a configuration record, which any writer can send, get only half.
RESERVE_BYTES: Final = 16 * MIB
_FILE_BYTES: Final = 4 * MIB
#: The free space that is enough for one batch of control records, with the growth of the index.
_STEP_BYTES: Final = MIB


class ControlReserve:
    """The account of the reserved space, and the file at `path`. Only the writer thread may use it."""

    def __init__(self, path: Path) -> None:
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
        self.free_blocks()
        return True

    def free_blocks(self) -> None:
        """Give a part of the reserve back if the file system has too little space for a small write."""
        if release_spare_inodes(self._path.parent):
            self._is_allocated = False
        disk = os.statvfs(self._path.parent)
        if disk.f_bavail * disk.f_frsize < _STEP_BYTES and self._path.exists():
            os.truncate(self._path, max(0, self._path.stat().st_size - _STEP_BYTES))
            self._is_allocated = False

    def refill(self, quota_free: int, disk_free: int) -> None:
        """Make the reserve whole again if the store has this much space for ordinary pages."""
        if min(quota_free, disk_free) >= _STEP_BYTES:
            self._used_bytes = 0
        if not self._is_allocated and disk_free >= _FILE_BYTES:
            self._is_allocated = True  # a failure is not retried at every commit
            try:
                with self._path.open("r+b" if self._path.exists() else "wb") as file:
                    os.posix_fallocate(file.fileno(), 0, _FILE_BYTES)
                hold_spare_inodes(self._path.parent)
            except OSError as error:
                _log.warning("cannot reserve space for control records in %s: %s", self._path, error)
