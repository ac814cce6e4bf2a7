"""The entries of a whole catalog, as a backup reads them."""

import time
from collections.abc import Callable, Iterable, Iterator
from heapq import merge
from itertools import groupby
from operator import attrgetter
from typing import Final

from dws.catalog.catalog import Catalog
from dws.catalog.entries import Entry, entry_checksum
from dws.catalog.tables import DamagedCatalog
from dws.errors import TimedOut
from dws.protocol.messages import SnapshotEntry
from dws.runtime.spill import Sorter

#: After this many entries, the scan lets the event loop's thread take the interpreter lock.
_TURN_ENTRIES: Final = 64
_name_of = attrgetter("record.name")


def snapshot_entries(
    catalog: Catalog, is_wanted: Callable[[], bool], *, with_versions: bool
) -> Iterator[SnapshotEntry]:
    """Yield the entries of a catalog that does not change, sorted by name and then oldest first.

    Raises DamagedCatalog at the end if an entry was missing or outdated, and TimedOut once `is_wanted`
    returns False.
    """
    total = 0

    def selected(entries: Iterator[tuple[str, Entry]], *, is_current: bool) -> Iterator[SnapshotEntry]:
        nonlocal total
        for number, (name, entry) in enumerate(entries):
            if number % _TURN_ENTRIES == 0:
                time.sleep(0)
                if not is_wanted():
                    raise TimedOut("the snapshot was cancelled")
            total += entry_checksum(name, entry)
            revision = entry.revision
            if is_current or (
                (with_versions or revision.lock) and revision.is_listed and not revision.is_marker
            ):
                yield SnapshotEntry(entry.record(name), revision.lock, is_current, revision.is_null)

    histories = groupby(selected(catalog.history.scan(), is_current=False), _name_of)
    older = (entry for _, newest_first in histories for entry in _reversed(newest_first))
    yield from merge(older, selected(catalog.current.scan(), is_current=True), key=_name_of)
    if total != catalog.totals.entries_sum:
        raise DamagedCatalog("the catalog is damaged: its entries do not match their sum")


def _reversed(entries: Iterable[SnapshotEntry]) -> Iterator[SnapshotEntry]:
    """Reverse a page's history, which may not fit in memory."""
    numbered = Sorter(list[tuple[int, SnapshotEntry]], lambda it: -it[0], enumerate(entries))
    return (entry for _, entry in numbered)
