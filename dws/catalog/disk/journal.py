"""A write-ahead journal that keeps a store's latest updates durable until the store applies them in bulk.

An append is durable on return and costs one sync of a preallocated file. After a crash, `read` returns all
appended records in order, plus at most one record whose append never returned.

Records have the format of checked_records.py, and are numbered from 1 in each file. The numbering continues
when the file is rewound, so data left from before is never mistaken for a record.
"""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from dws.catalog.disk.checked_records import checked_record, read_checked, write_at
from dws.protocol.limits import MIB
from dws.runtime.files.atomic_files import spare_of
from dws.runtime.files.store_directory import sync_directory, sync_file

#: The fixed file size. When the journal is full, the store applies its records and rewinds it.
JOURNAL_BYTES: Final = MIB


class Journal:
    """A single-threaded journal writer. It reuses the blocks of any file at `path`, or of its spare."""

    def __init__(self, path: Path, key: bytes) -> None:
        """Create and preallocate the journal file. Raises OSError or SyncFailed."""
        self.number = 0
        """The sequence number of the last record appended to the journal."""
        self._path = path
        # Mixed into each record's checksum. It must be unique to this file.
        self._key = key
        self._end = 0
        if spare_of(path).exists():
            spare_of(path).replace(path)
        self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o644)
        try:
            write_at(self._descriptor, bytes(JOURNAL_BYTES), 0, path)
            sync_file(self._descriptor, path)
            sync_directory(path.parent)
        except BaseException:
            self.close()
            raise

    def append(self, payload: bytes) -> bool:
        """Durably append a record, or return False if it does not fit. Raises SyncFailed or OSError, in which
        case the record may or may not have been written."""
        record = checked_record(self._key, self.number + 1, payload)
        if self._end + len(record) > JOURNAL_BYTES:
            return False
        write_at(self._descriptor, record, self._end, self._path)
        sync_file(self._descriptor, self._path)
        self._end += len(record)
        self.number += 1
        return True

    def rewind(self) -> None:
        """Start overwriting the journal from its beginning. The caller must first have durably saved all its
        records elsewhere, with the last record's number."""
        self._end = 0

    def close(self) -> None:
        os.close(self._descriptor)


def read(path: Path, key: bytes, after: int) -> Iterator[bytes]:
    """Yield the payloads in a crashed writer's journal, if the file exists. The file's first record must have
    the number `after` + 1; the caller has already saved the earlier records elsewhere."""
    return (payload for payload, _ in read_checked(path, key, after))
