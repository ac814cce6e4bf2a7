"""The second copy of a single balancer's catalog: a verified snapshot, and a log of the decisions since.

    archive/snapshot             see snapshot.py; its header says where the log continues
    archive/decisions-<number>   the log's records after that number, in the format of checked_records.py
    archive/end                  a position that the log has reached, which shows a truncated log

Each record of the journal is also appended to the log. The log is synced before the catalog's file takes in
those records, so it is never behind that file.
"""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from dws.catalog.disk.checked_records import checked_record, read_checked, write_at
from dws.errors import IntegrityError
from dws.protocol.messages import encode
from dws.runtime.files.checked_files import exists
from dws.runtime.files.store_directory import CATALOG_NAME, make_directory, sync_directory, sync_file

ARCHIVE_NAME: Final = "archive"
#: The warning for operators who have lost both the catalog and its archive.
REBUILD_COST: Final = "A rebuild loses removals and locks, so all folders stay closed until you confirm them"
_LOG_NAME: Final = re.compile(r"decisions-([0-9]+)")
_END_KEY: Final = b"end"


class ArchivePosition(Struct, frozen=True, array_like=True):
    """The place after one record of the log. `key` identifies the archive, and `file` one of its files."""

    key: bytes
    file: int = 0
    offset: int = 0
    number: int = 0


class Archive:
    """The archive in a balancer's directory, which need not have one. Methods raise OSError."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / ARCHIVE_NAME
        self.snapshot = self.path / "snapshot"
        self.new_snapshot = self.path / "snapshot.new"
        self.end_file = self.path / "end"

    def log_file(self, number: int) -> Path:
        return self.path / f"decisions-{number}"

    def log_numbers(self) -> list[int]:
        return [int(found[1]) for it in self.path.glob("*") if (found := _LOG_NAME.fullmatch(it.name))]

    def end(self) -> ArchivePosition | None:
        """Return a position that the catalog has reached, or None if its file is missing or damaged."""
        records = read_checked(self.end_file, _END_KEY, 0)
        return next((msgspec.msgpack.decode(raw, type=ArchivePosition) for raw, _ in records), None)

    def records(self, after: ArchivePosition) -> Iterator[tuple[bytes, ArchivePosition]]:
        """Yield each later record with its end, up to the first that is missing or damaged."""
        while True:
            for raw, offset in read_checked(self.log_file(after.file), after.key, after.number, after.offset):
                yield raw, (after := replace(after, offset=offset, number=after.number + 1))
            if after.file == after.number:
                return
            after = replace(after, file=after.number, offset=0)

    def verify_log(self, after: ArchivePosition | None) -> None:
        """Raise IntegrityError unless the log has all records from a snapshot's position to its end."""
        if (end := self.end()) is None or after is None or after.key != end.key:
            raise IntegrityError(f"{self.end_file} is missing or damaged")
        if after.number < end.number and not any(at.number == end.number for _, at in self.records(after)):
            raise IntegrityError(f"the log of decisions in {self.path} is damaged or incomplete")

    def adopt_snapshot(self, position: ArchivePosition) -> None:
        """Put the complete, synced `new_snapshot` in place, and delete the log's files before it."""
        self.new_snapshot.replace(self.snapshot)
        sync_directory(self.path)
        for number in self.log_numbers():
            if number < position.file:
                self.log_file(number).unlink()

    def discard(self) -> None:
        """Durably delete the archive. This must precede any change of the catalog that the log lacks."""
        if exists(self.path):
            logs = map(self.log_file, self.log_numbers())
            for file in (self.end_file, self.new_snapshot, self.snapshot, *logs):
                file.unlink(missing_ok=True)
            sync_directory(self.path)


class ArchiveWriter:
    """Continues the log at a position, for one thread at a time. Methods raise OSError or SyncFailed."""

    def __init__(self, archive: Archive, position: ArchivePosition) -> None:
        self.position = position
        self._archive = archive
        self._path = archive.log_file(position.file)
        make_directory(archive.path)
        self._log = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o644)
        self._end = -1
        try:
            self._end = os.open(archive.end_file, os.O_WRONLY | os.O_CREAT, 0o644)
            os.ftruncate(self._log, position.offset)
            self.save_end()
            sync_file(self._end, archive.end_file)
            sync_directory(archive.path)
        except BaseException:
            self.close()
            raise

    def append(self, payload: bytes) -> None:
        at = self.position
        write_at(self._log, record := checked_record(at.key, at.number + 1, payload), at.offset, self._path)
        self.position = ArchivePosition(at.key, at.file, at.offset + len(record), at.number + 1)

    def sync(self) -> None:
        sync_file(self._log, self._path)

    def save_end(self) -> None:
        """Record that the catalog's file has all records. This needs no sync, as an earlier end is valid."""
        write_at(self._end, checked_record(_END_KEY, 1, encode(self.position)), 0, self._archive.end_file)

    def close(self) -> None:
        os.close(self._log)
        if self._end >= 0:
            os.close(self._end)


def catalog_exists(path: Path) -> bool:
    """Return True if the directory has a catalog, or an archive from which it can be restored."""
    return exists(path / CATALOG_NAME) or exists(Archive(path).snapshot)
