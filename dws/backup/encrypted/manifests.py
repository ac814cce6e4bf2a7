"""The manifests of encrypted backups, which both the write key and the recovery key can read."""

import sqlite3
from collections.abc import Iterable, Iterator, Set
from concurrent.futures import Executor
from functools import lru_cache, partial

from msgspec import Raw

from dws.backup.base.interface import Backups
from dws.backup.base.manifest import BackupEntry, BackupFooter, Dispute
from dws.backup.encrypted.layout import (
    BASELINE,
    DISPUTE,
    INVENTORY,
    SNAPSHOTS,
    Chunk,
    Line,
    Run,
    Snapshot,
    is_object,
)
from dws.backup.encrypted.lists import count_unshared
from dws.backup.encrypted.metadata import MetadataStore
from dws.backup.encrypted.parallel import run_ahead
from dws.backup.encrypted.scratch import Rows, Table
from dws.errors import IntegrityError
from dws.tenancy.history import folder_of


class EncryptedBackups(Backups):
    """The backups in a store. With `folders`, only the entries in these top-level folders are read."""

    def __init__(
        self, metadata: MetadataStore, database: sqlite3.Connection, pool: Executor,
        folders: Set[str] | None = None,
    ) -> None:  # fmt: skip
        super().__init__(metadata.store.location)
        self._metadata = metadata
        self._store = metadata.store
        self._pool = pool
        self._folders = folders
        self._sizes = self._list()
        """The size of each object in the store."""
        self._contents = Table(database, "contents", list[Chunk])
        """The location of content, by digest."""
        self._rows = Rows(database, "lines", Line)
        self._first_rows: dict[str, int] = {}
        """The row at which each downloaded list starts."""
        self._snapshot = lru_cache(2)(lambda backup: metadata.get(SNAPSHOTS + backup, Snapshot))

    def _list(self) -> dict[str, int]:
        return {each.name: each.size_bytes for each in self._store.list() if is_object(each.name)}

    def _names(self, folder: str) -> list[str]:
        return sorted(name for name in self._sizes if name.startswith(folder))

    def backups(self) -> list[str]:
        return [name.removeprefix(SNAPSHOTS) for name in self._names(SNAPSHOTS)]

    def end(self, backup: str) -> BackupFooter:
        return self._snapshot(backup).end

    def cluster(self, backup: str) -> str:
        return self._snapshot(backup).cluster

    def baseline(self) -> str:
        return self._metadata.get(BASELINE, str) if BASELINE in self._sizes else ""

    def has(self, digest: str) -> bool:
        return digest in self._contents

    def dispute(self) -> Dispute | None:
        return self._metadata.get(DISPUTE, Dispute) if DISPUTE in self._sizes else None

    def missing(self) -> list[str]:
        expected = self._metadata.get(INVENTORY, set[str]) if INVENTORY in self._sizes else set()
        # A running backup may have added a snapshot since the first listing.
        return sorted(expected - set(self.backups()) - self._list_backups())

    def _list_backups(self) -> set[str]:
        return {it.name.removeprefix(SNAPSHOTS) for it in self._store.list(SNAPSHOTS) if is_object(it.name)}

    def versions(self, backup: str) -> Iterator[BackupEntry]:
        return (line.entry for line in self._lines(backup))

    def unreadable(self, backup: str) -> Iterator[BackupEntry]:
        if self.end(backup).unreadable:
            yield from (line.entry for line in self._lines(backup) if line.chunks is None)

    def dropped_max(self, old: str, new: str) -> int:
        for backup in (new, old):
            next(self._lines(backup), None)  # this raises an error if any list is damaged
        return count_unshared(self._snapshot(old).runs, self._snapshot(new).runs)

    def _lines(self, backup: str) -> Iterator[Line]:
        snapshot, folders = self._snapshot(backup), self._folders
        wanted = {
            name for name, info in snapshot.lists.items() if folders is None or folders & set(info.folders)
        }
        for _, error in self._download_lists(wanted):
            raise error
        for run in snapshot.runs:
            if run.list_name in wanted:
                lines = self._read_run(run)
                yield from (it for it in lines if folders is None or folder_of(it.entry.name) in folders)
                self.on_read(run.count)

    def _read_run(self, run: Run) -> Iterator[Line]:
        return self._rows.read(self._first_rows[run.list_name] + run.first, run.count)

    def _download_lists(self, names: Iterable[str]) -> Iterator[tuple[str, IntegrityError]]:
        """Download the lists that are not downloaded yet, and yield those that are missing or damaged."""
        new = [name for name in names if name not in self._first_rows]
        for name, download in run_ahead(self._pool, partial(self._metadata.get, kind=list[Raw]), new, 3):
            try:
                lines = download.result()
            except IntegrityError as error:
                yield name, error
                continue
            self._first_rows[name] = self._rows.count
            self._rows.extend_encoded(lines)
