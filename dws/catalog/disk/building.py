"""Writes a new catalog file from entries that arrive in any order, in bounded memory.

The rows are sorted first. Inserting them at random would rewrite a page of the file for nearly every row.
"""

import logging
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from dws.catalog import layout
from dws.catalog.catalog import Catalog
from dws.catalog.disk.catalog_file import CatalogFile, FileView
from dws.catalog.disk.header import Header
from dws.catalog.history_index import rank_of
from dws.catalog.tables import Changes, Row, ScratchTables
from dws.protocol.limits import MIB
from dws.protocol.messages import Record, decode_record, encode
from dws.runtime.spill import Sorter
from dws.stores.interface import CatalogEntry, StoredRevision

#: The runs of the external sort are so long that one merge is usually enough.
_RUN_BYTES: Final = 16 * MIB
#: The memory of a row's Python objects, without their content.
_OBJECTS_BYTES: Final = 140
_RUNS_MAX: Final = 512

_log = logging.getLogger("dws.balancer")

#: The tables that are not in the order of the names, and that loading an entry does not read.
_SORTED_LATER: Final = (
    layout.MEMBERS, layout.RANKS, layout.FORMER_IDS, layout.DROPPED, layout.EXPIRING, layout.DUE,
)  # fmt: skip
#: VERSIONS is not in that order either. Its rows are counted from the members after sorting.
_WRITTEN_LATER: Final = (*_SORTED_LATER, layout.VERSIONS)
_SHORT_NAME_BYTES: Final = 255
_PROGRESS_S: Final = 5.0
_Item = TypeVar("_Item")

_decode_revision = msgspec.msgpack.Decoder(StoredRevision).decode


class DiskSorter(Sorter[Row]):
    """A RowSorter whose file is in `directory`. The file has no name, so a killed process leaves nothing."""

    def __init__(self, directory: Path) -> None:
        super().__init__(list[Row], tuple, directory=directory)
        self._run_size, self._merged_runs = _RUN_BYTES, _RUNS_MAX

    def _size_of(self, item: Row) -> int:
        return _OBJECTS_BYTES + len(item[0]) + len(item[1])


class _SortingView(FileView):
    def __init__(self, file: CatalogFile, later: DiskSorter) -> None:
        super().__init__(file)
        self._later = later

    def write(self, changes: Changes) -> None:
        self._later.extend((key, it) for key, it in changes.items() if it and key.startswith(_SORTED_LATER))
        self._later.extend(_version_row(key) for key in changes if key.startswith(layout.MEMBERS))
        super().write({key: it for key, it in changes.items() if not key.startswith(_WRITTEN_LATER)})


def build_catalog(
    target: Path, map_bytes: int, entries: Iterable[CatalogEntry], fill_header: Callable[[Header], None],
    activity: str, entry_count: int = 0,
) -> None:  # fmt: skip
    """Write a complete, synced catalog file, and log the progress of a long run under the name `activity`.

    Raises OSError or lmdb.Error, after which the caller must remove the file.
    """
    with closing(CatalogFile(target, map_bytes)) as file, closing(DiskSorter(target.parent)) as later:
        with closing(DiskSorter(target.parent)) as by_name:
            by_name.extend(map(_row_of, logged(entries, entry_count, f"{activity}, step 1 of 3")))
            rows = logged(by_name, by_name.count, f"{activity}, step 2 of 3")
            tables = ScratchTables(view := _SortingView(file, later))
            Catalog(map(_entry_in, rows), tables).flush()
            tables.write_all()
            view.txn.abort()
        tables = ScratchTables(FileView(file))
        for key, value in _counted(logged(later, later.count, f"{activity}, step 3 of 3")):
            tables.put(key, value)
        tables.write_all()
        fill_header(header := Header(tables))
        header.flush()
        tables.write_all()


def space_for(entry: CatalogEntry) -> int:
    """Return a measured upper limit for the disk space that an entry takes while a catalog is built."""
    size_bytes, name_bytes = len(encode(entry)), len(entry.name.encode())
    is_indexed = entry.expires if isinstance(entry, Record) else not entry.revision.is_current
    # The sorted runs and each index repeat the name, and large rows leave much of their disk pages empty.
    if is_indexed or name_bytes > _SHORT_NAME_BYTES:
        return 4 * size_bytes + 14 * name_bytes + 500
    return 4 * size_bytes + 2 * name_bytes + 150


def _row_of(entry: CatalogEntry) -> Row:
    rank = b"" if isinstance(entry, Record) else rank_of(entry.revision)
    return layout.history_prefix(b"", entry.name) + rank, encode(entry)


def _entry_in(row: Row) -> CatalogEntry:
    _, _, rank = row[0].partition(b"\0")
    return _decode_revision(row[1]) if rank else decode_record(row[1])


def _version_row(member_key: bytes) -> Row:
    """Return a member's key in VERSIONS, with the number of its subgroup."""
    key = layout.VERSIONS + layout.version_key(layout.version_in(member_key))
    return key, member_key[len(layout.MEMBERS) : -layout.POSITION_BYTES]


def _counted(rows: Iterable[Row]) -> Iterator[Row]:
    """Yield the sorted rows. The VERSIONS rows of one version become one row of counts by subgroup."""
    for key, same in groupby(rows, itemgetter(0)):
        if key.startswith(layout.VERSIONS):
            counts = {int.from_bytes(number): sum(1 for _ in it) for (_, number), it in groupby(same)}
            yield key, encode(counts)
        else:
            yield from same


def logged(items: Iterable[_Item], total: int, step: str) -> Iterator[_Item]:
    """Yield the items, and log the progress of a long run. `total` is 0 if it is unknown."""
    log_at = time.monotonic() + _PROGRESS_S
    for count, item in enumerate(items):
        if time.monotonic() >= log_at:
            log_at = time.monotonic() + _PROGRESS_S
            _log.info("%s: %s", step, f"{count / total:.0%}" if total else f"{count:,} entries")
        yield item
