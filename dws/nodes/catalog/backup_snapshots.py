"""Serves snapshots of the catalog to backups.

A client must not depend on the catalog's format, so it gets the entries as messages instead of the rows. They
go to an unlinked file first, so that no transaction stays open for a slow reader.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from heapq import merge
from itertools import groupby
from math import ceil
from operator import attrgetter
from typing import Final

from msgspec import Struct

from dws.catalog.catalog import Catalog
from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.catalog.disk.replay import replayed
from dws.catalog.entries import Entry, entry_checksum
from dws.catalog.tables import DamagedCatalog
from dws.errors import Full, Stale, TimedOut
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import Error, ReadSnapshot, SnapshotEntry, SnapshotPart
from dws.runtime.spill import Sorter, SpilledList, UncompressedList

SNAPSHOTS_MAX: Final = 4
#: A snapshot is deleted when no part of it has been requested for this long.
IDLE_S: Final = 30.0
_NOT_READY: Final = SnapshotPart(0, 0, [])
_GONE: Final = Error(Stale.code, "the balancer no longer has the backup's snapshot; start the backup again")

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


class _Snapshot(Struct):
    """A snapshot that must include `decision`. `result` has its actual decision and its entries."""

    decision: int
    used_at: float = 0.0
    result: Future[tuple[int, SpilledList[SnapshotEntry]]] | None = None
    is_read: bool = False


class BackupSnapshots:
    """The snapshots that backups are reading. Use it only in the event loop."""

    def __init__(self, store: LmdbCatalogStore) -> None:
        self._store = store
        self._thread = ThreadPoolExecutor(1, "dws-snapshot")
        self._snapshots: dict[bytes, _Snapshot] = {}

    def answer(self, request: ReadSnapshot, decision: int, now: float) -> SnapshotPart | Error:
        """Return a part of a snapshot. Raises DamagedCatalog, so that the balancer repairs its catalog."""
        if request.snapshot not in self._snapshots:
            if request.part:
                return _GONE
            self._snapshots = {key: it for key, it in self._snapshots.items() if not it.is_read}
            if len(self._snapshots) == SNAPSHOTS_MAX:
                return _NOT_READY
        snapshot = self._snapshots.setdefault(request.snapshot, _Snapshot(decision))
        snapshot.used_at = now
        # A leader acknowledges a write as soon as etcd has it, which may be before its own store does.
        if snapshot.result is None and self._store.decision >= snapshot.decision:
            snapshot.result = self._thread.submit(self._take, request, snapshot)
        if snapshot.result is None or not snapshot.result.done():
            return _NOT_READY
        try:
            decision, entries = snapshot.result.result()
            start = min(request.part * LIST_MAX_ENTRIES, len(entries))
            part = list(entries.between(start, min(start + LIST_MAX_ENTRIES, len(entries))))
        except (OSError, Full) as error:
            del self._snapshots[request.snapshot]
            return Error(Full.code, f"the balancer cannot store a snapshot of its catalog: {error}")
        snapshot.is_read = start + len(part) == len(entries)
        return SnapshotPart(decision, max(1, ceil(len(entries) / LIST_MAX_ENTRIES)), part)

    def expire(self, now: float) -> None:
        self._snapshots = {key: it for key, it in self._snapshots.items() if now < it.used_at + IDLE_S}

    def close(self) -> None:
        self._snapshots = {}
        self._thread.shutdown(cancel_futures=True)

    def _take(self, request: ReadSnapshot, snapshot: _Snapshot) -> tuple[int, SpilledList[SnapshotEntry]]:
        def is_wanted() -> bool:
            return self._snapshots.get(request.snapshot) is snapshot

        entries = UncompressedList(list[SnapshotEntry], LIST_MAX_ENTRIES, directory=self._store.path)
        with self._store.snapshot() as rows:
            catalog = replayed(rows)
            entries.extend(snapshot_entries(catalog, is_wanted, with_versions=request.with_versions))
        return catalog.totals.decision, entries
