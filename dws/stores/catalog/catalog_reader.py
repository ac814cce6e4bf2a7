"""Reading a catalog that another process maintains, and that process may be running, frozen or dead.

The files are opened for each read, so a reader keeps neither a replaced catalog nor its freed space in use.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import lmdb
import msgspec

from dws.errors import Unavailable
from dws.protocol.messages import Record, decode_record
from dws.protocol.names import page_key
from dws.stores.catalog.catalog_history import restore_time
from dws.stores.catalog.catalog_store import JOURNAL_NAME, journaled_groups
from dws.stores.catalog.catalog_tables import (
    HISTORY_FORMAT,
    CatalogTables,
    decision_number,
    head_of,
    read_stored_head,
)
from dws.stores.catalog.installation_lock import installation_lock
from dws.stores.catalog.settings_index import INDEXED_PREFIXES, has_index, indexed_records
from dws.stores.store_directory import CATALOG_NAME

_ATTEMPTS: Final = 5


def change_times(directory: Path) -> list[float]:
    """Return the Unix times at which a catalog and its journal last changed, with 0 for a missing file."""
    times = []
    for name in (CATALOG_NAME, JOURNAL_NAME):
        try:
            times.append((directory / name).stat().st_ctime)
        except FileNotFoundError:
            times.append(0.0)
    return times


class CatalogReader:
    """A catalog with at least the changes that it had when this object was created. Raises Unavailable.

    Attributes:
        decision: The number of the last of those changes.
        settings: The configuration records and app reservations at that time.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        for _ in range(_ATTEMPTS):
            self._load()
            with self._reading() as (txn, tables):
                # After a checkpoint, the writer may have overwritten the journal before it was read.
                if not self._has_journal or decision_number(txn, tables) <= self.decision:
                    return
        raise Unavailable(f"the catalog in {directory} changes too quickly to be read")

    @property
    def _has_journal(self) -> bool:
        return (self._directory / JOURNAL_NAME).exists()

    def _load(self) -> None:
        self._journaled: dict[str, Record | None] = {}
        self._being_restored: set[str] = set()
        with self._reading() as (txn, tables):
            stored = read_stored_head(txn, tables)
            if stored is None or stored.format > HISTORY_FORMAT or not has_index(txn, tables):
                raise Unavailable(f"the catalog in {self._directory} is empty, or of another dws version")
            self.head = head_of(txn, tables, stored, 0)
            self.decision = self.head.decision
            self._read_journal(txn, tables)
            records = {it.name: it for it in indexed_records(txn, tables)} | self._journaled
        self.settings = [it for it in records.values() if it and it.name.startswith(INDEXED_PREFIXES)]

    def records(self, names: Iterable[str]) -> list[tuple[Record, float]]:
        """Return the pages among `names`, each with the Unix time at which it was restored, or 0."""
        found = []
        with self._reading() as (txn, tables):
            needs_journal = decision_number(txn, tables) < self.decision
            for name in names:
                if needs_journal and name in self._being_restored:
                    raise Unavailable(f"{name} is being restored")
                if needs_journal and name in self._journaled:
                    record = self._journaled[name]
                else:
                    record = decode_record(raw) if (raw := txn.get(page_key(name), db=tables.pages)) else None
                if record is not None:
                    found.append((record, restore_time(txn, tables, record)))
        return found

    def _read_journal(self, txn: "lmdb.Transaction[bytes]", tables: CatalogTables) -> None:
        for group in journaled_groups(self._directory, txn, tables):
            for decision in group.decisions:
                self.decision = max(self.decision, decision.number)
                self._being_restored.update(name for name, it in decision.page_changes() if it.restored_at)
                self._journaled.update((record.name, record) for record in decision.puts)
                self._journaled.update(dict.fromkeys(decision.removes))

    @contextmanager
    def _reading(self) -> Iterator[tuple["lmdb.Transaction[bytes]", CatalogTables]]:
        file, names = str(self._directory / CATALOG_NAME), CatalogTables._fields
        try:
            with (
                installation_lock(self._directory, is_reader=True),
                lmdb.open(
                    file, map_size=0, subdir=False, readonly=True, create=False, readahead=False,
                    mode=0o644, max_dbs=len(names),
                ) as environment,
            ):  # fmt: skip
                tables = CatalogTables(*(environment.open_db(it.encode(), create=False) for it in names))
                with environment.begin() as txn:
                    yield txn, tables
        except (OSError, lmdb.Error, msgspec.DecodeError) as error:
            raise Unavailable(f"cannot read the catalog in {self._directory}: {error}") from error
