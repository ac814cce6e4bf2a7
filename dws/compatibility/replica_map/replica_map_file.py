"""The file in which a balancer saves its replica map: which web servers store which page versions.

The map only makes the next start quick. A file that is missing, outdated or damaged loses no data.
"""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from dws.compatibility.replica_map.entries import MapWrite
from dws.stores.catalog.checked_records import checked_record, read_checked
from dws.stores.store_directory import sync_file

MAP_NAME: Final = "replica-map"
_REWRITING_NAME: Final = f"{MAP_NAME}.rewriting"
#: Part of every checksum. Change it with the format of the entries, so that other formats are ignored.
_KEY: Final = b"dws replica map 2"


class _Appender:
    """Appends records to a file. Anything after its last known record is cut off first."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.records = 0
        self.size_bytes = 0

    def append(self, payloads: list[bytes]) -> None:
        with self.path.open("ab") as file:
            file.truncate(self.size_bytes)
            for payload in payloads:
                self.records += 1
                self.size_bytes += file.write(checked_record(_KEY, self.records, payload))
            file.flush()
            sync_file(file.fileno(), self.path)


class ReplicaMapFile:
    """The saved replica map in a balancer's data directory, which the caller must have locked."""

    def __init__(self, directory: Path) -> None:
        self._current = _Appender(directory / MAP_NAME)
        self._new = _Appender(directory / _REWRITING_NAME)

    def read(self) -> Iterator[bytes]:
        """Yield the intact entries, oldest first. Later writes follow the last one. Raises OSError."""
        self._new.path.unlink(missing_ok=True)
        for payload, end in read_checked(self._current.path, _KEY, 0):
            self._current.records += 1
            self._current.size_bytes = end
            yield payload

    def write(self, update: MapWrite) -> None:
        """Durably apply an update. Raises OSError or SyncFailed."""
        if update.changes:
            self._current.append([update.changes])
        if update.begins:
            self._new = _Appender(self._new.path)
        if update.rewritten:
            self._new.append(update.rewritten)
        if update.ends:
            # The directory is not synced. After a power cut, the earlier file is just an outdated map.
            os.replace(self._new.path, self._current.path)
            self._current.records, self._current.size_bytes = self._new.records, self._new.size_bytes

    def remove(self) -> None:
        """Delete the saved map. Raises OSError."""
        self._current = _Appender(self._current.path)
        for each in (self._new, self._current):
            each.path.unlink(missing_ok=True)
