"""Reading a catalog that another process maintains, and that process may be running, frozen or dead.

The files are opened for each read, so a reader keeps neither a replaced catalog nor its freed space in use.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import reduce
from pathlib import Path
from typing import Final

import lmdb
import msgspec

from dws.catalog.catalog import Catalog
from dws.catalog.disk.catalog_file import FORMAT, ROWS, open_for_reading, stored_format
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
from dws.runtime.files.installation_lock import installation_lock
from dws.runtime.files.store_directory import CATALOG_NAME, path_beside_lock
from dws.stores.interface import Decision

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
            with self._reading() as source:
                # After a checkpoint, the writer may have overwritten the journal before it was read.
                if not self._has_journal or header_of(source).fields.decision <= self.decision:
                    return
        raise Unavailable(f"the catalog in {directory} changes too quickly to be read")

    @property
    def _has_journal(self) -> bool:
        return (self._directory / JOURNAL_NAME).exists()

    def _load(self) -> None:
        with self._reading() as source:
            if isinstance(source, LmdbRows):
                source.verify_header()
            header = header_of(source)
            self.head = header.head()
            if not self.head.cluster:
                raise Unavailable(f"the catalog in {self._directory} is empty")
            journaled = [
                it for group in journaled_groups(self._directory, header.fields) for it in group.decisions
            ]
            if state := self.head.rebuild_state:
                self.head.rebuild_state = reduce(state_after, journaled, state)
            self.decision = max([self.head.decision, *(it.number for it in journaled)])
            rows = (
                excerpt(source, source.setting_names(), journaled)
                if isinstance(source, EarlierCatalog)
                else source
            )
            catalog = replayed(rows, journaled=journaled)
            self.settings = [
                record for prefix in SETTINGS_PREFIXES for record in catalog.records_below(prefix)
            ]
            changed = [key[1:].decode() for key in catalog.tables.changes if key.startswith(PAGES)]
            self._replayed_pages = {name: catalog.current.get(name) for name in changed}
        self._replayed_decision = catalog.totals.decision

    def records(self, names: Iterable[str]) -> list[tuple[Record, float]]:
        """Return the pages among `names`, each with the Unix time at which it was restored, or 0."""
        names = list(names)
        with self._reading() as source:
            rows = excerpt(source, names, []) if isinstance(source, EarlierCatalog) else source
            catalog = Catalog((), Tables(rows), is_for_lookups=True)
            newer = self._replayed_pages if catalog.totals.decision < self._replayed_decision else {}
            entries = ((name, newer[name] if name in newer else catalog.current.get(name)) for name in names)
            return [(entry.record(name), entry.restored_at) for name, entry in entries if entry]

    def _open(self) -> lmdb.Environment:
        # The installation lock keeps a writer from starting while this reader has no lock of LMDB's.
        shared = path_beside_lock(file := self._directory / CATALOG_NAME)
        return open_for_reading(shared or file, is_in_use=shared is not None)

    @contextmanager
    def _reading(self) -> Iterator[LmdbRows | EarlierCatalog]:
        try:
            with (
                installation_lock(self._directory, is_reader=True, waits=False),
                self._open() as environment,
            ):
                if stored_format(environment) == FORMAT:
                    with environment.begin(db=environment.open_db(ROWS, create=False)) as txn:
                        yield LmdbRows(txn)
                elif (earlier := EarlierCatalog(environment)).has_settings_index:
                    yield earlier
                else:
                    raise Unavailable(f"the catalog in {self._directory} is empty, or of another dws version")
        except (OSError, Refused, lmdb.Error, msgspec.DecodeError) as error:
            raise Unavailable(f"cannot read the catalog in {self._directory}: {error}") from error


def header_of(source: LmdbRows | EarlierCatalog) -> Header:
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
