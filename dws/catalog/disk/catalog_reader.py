"""Reading a catalog that another process maintains, and that process may be running, frozen or dead.

The files are opened for each read and never locked, so a reader keeps neither a replaced catalog nor its
freed space in use.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import reduce
from io import FileIO
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from dws.catalog.catalog import Catalog
from dws.catalog.disk.catalog_file import FORMAT, ROWS, format_in
from dws.catalog.disk.earlier_formats import SETTINGS_PREFIXES, EarlierCatalog
from dws.catalog.disk.header import Header
from dws.catalog.disk.lmdb_rows import LmdbRows
from dws.catalog.disk.replay import JOURNAL_NAME, journaled_groups, replayed
from dws.catalog.footprint import decision_footprint
from dws.catalog.layout import PAGES
from dws.catalog.rebuild_state import state_after
from dws.catalog.tables import MemoryRows, Overlay, Rows, Tables
from dws.errors import Refused, Unavailable
from dws.protocol.messages import Record
from dws.runtime.files.store_directory import CATALOG_NAME
from dws.stores.interface import Decision
from dws.stores.lmdb_snapshot import Unreadable, databases_in

Source = LmdbRows | EarlierCatalog
_Result = TypeVar("_Result")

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
        self._read(self._load)

    def records(self, names: Iterable[str]) -> list[tuple[Record, float]]:
        """Return the pages among `names`, each with the Unix time at which it was restored, or 0."""
        names = list(names)

        def find(source: Source) -> list[tuple[Record, float]]:
            rows = excerpt(source, names, []) if isinstance(source, EarlierCatalog) else source
            catalog = Catalog((), Tables(rows), is_for_lookups=True)
            newer = self._replayed_pages if catalog.totals.decision < self._replayed_decision else {}
            entries = ((name, newer[name] if name in newer else catalog.current.get(name)) for name in names)
            return [(entry.record(name), entry.restored_at) for name, entry in entries if entry]

        return self._read(find)

    def _load(self, source: Source) -> None:
        if isinstance(source, LmdbRows):
            source.verify_header()
        elif not source.has_settings_index:
            raise Unavailable(f"the catalog in {self._directory} is empty, or of another dws version")
        header = header_of(source)
        self.head = header.head()
        if not self.head.cluster:
            raise Unavailable(f"the catalog in {self._directory} is empty")
        journaled = [
            it for group in journaled_groups(self._directory, header.fields) for it in group.decisions
        ]
        self.decision = max([self.head.decision, *(it.number for it in journaled)])
        # After a checkpoint, the writer may have overwritten the journal before it was read.
        has_journal = (self._directory / JOURNAL_NAME).exists()
        if has_journal and self._read(lambda latest: header_of(latest).fields.decision) > self.decision:
            raise Unreadable("it changes too quickly")
        if state := self.head.rebuild_state:
            self.head.rebuild_state = reduce(state_after, journaled, state)
        rows = source if isinstance(source, LmdbRows) else excerpt(source, source.setting_names(), journaled)
        catalog = replayed(rows, journaled=journaled)
        self.settings = [record for prefix in SETTINGS_PREFIXES for record in catalog.records_below(prefix)]
        changed = [key[1:].decode() for key in catalog.tables.changes if key.startswith(PAGES)]
        self._replayed_pages = {name: catalog.current.get(name) for name in changed}
        self._replayed_decision = catalog.totals.decision

    def _read(self, read: Callable[[Source], _Result], attempts: int = _ATTEMPTS) -> _Result:
        """Call `read` with the file's latest state, and again if the writer overtakes it."""
        try:
            with FileIO(self._directory / CATALOG_NAME) as file:
                return read(source_in(file))
        except (OSError, Refused, Unreadable, msgspec.DecodeError) as error:
            if isinstance(error, Unreadable) and attempts > 1:
                return self._read(read, attempts - 1)
            raise Unavailable(f"cannot read the catalog in {self._directory}: {error}") from error


def source_in(file: FileIO) -> Source:
    """Open a catalog of any format. Its reads wait for the disk, and raise Unreadable."""
    databases = databases_in(file)
    found = format_in(meta.get, str(file.name)) if (meta := databases.get(b"meta")) else None
    if found == FORMAT and ROWS in databases:
        return LmdbRows(databases[ROWS])
    return EarlierCatalog(databases)


def header_of(source: Source) -> Header:
    if isinstance(source, LmdbRows):
        return Header(Overlay(source))
    source.copy_head(header := Header(Overlay(MemoryRows())))
    return header


def excerpt(source: EarlierCatalog, names: Iterable[str], decisions: list[Decision]) -> Rows:
    """Convert some pages of a catalog that is not migrated yet, and the entries that `decisions` change."""
    versions = defaultdict(set, {name: set[int]() for name in names})
    for name, version in decision_footprint(decisions).pages:
        versions[name].add(version)
    catalog = Catalog(entry for name, some in versions.items() for entry in source.entries_of(name, some))
    catalog.flush()
    return catalog.tables
