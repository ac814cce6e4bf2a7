"""Builds a starting balancer's in-memory catalog from the on-disk catalog and the saved replica map.

The snapshot is read first but stays encoded. Each catalog entry is then added with the holders that the
snapshot lists for it. The map's changes are applied last.

The result is not trusted. A server's replicas count only after its checksums have matched (anti_entropy.py).
"""

from array import array
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from itertools import chain, compress
from typing import Final

from msgspec import Raw

from dws.balancer.metadata.catalog import Catalog, SavedCopy
from dws.balancer.metadata.entries import name_in
from dws.balancer.replica_map.entries import (
    PARTITIONS,
    Kind,
    MapEntry,
    MapSize,
    Row,
    decode_entry,
    decode_rows,
    partition_of,
)
from dws.limits import MANIFEST_BUCKETS
from dws.messages import Record
from dws.names import bucket_of, page_key
from dws.stores.interface import CatalogEntry, CatalogHead

#: The rank of a page that the snapshot lacks. As an index, it is a spare place at the end of the list.
_NO_RANK: Final = -1


def load_catalog(
    head: CatalogHead, records: Iterable[CatalogEntry], saved_map: Iterable[bytes], now: float
) -> tuple[Catalog, MapSize]:
    """Return the catalog, ready for listings and with the replicas of the saved map, and the map's size."""
    catalog, size = Catalog(), MapSize()
    for server in head.servers:
        catalog.add_server(server.number)
    entries = _counted(map(decode_entry, saved_map), size)
    snapshot = _Snapshot(catalog)
    postponed = snapshot.read(entries)
    catalog.load(records, snapshot.holders)
    for entry in chain([snapshot.finish()], postponed, entries):
        _apply(catalog, entry, now)
    catalog.history.order_names()
    return catalog, size


def _counted(entries: Iterable[MapEntry], size: MapSize) -> Iterator[MapEntry]:
    for entry in entries:
        size.add(entry)
        yield entry


def _apply(catalog: Catalog, entry: MapEntry, now: float) -> None:
    """Apply what an entry says about each server that the catalog still knows."""
    for number, inventory in catalog.inventories.items():
        if number in entry.held:
            catalog.hold_all(number, entry.held[number], now)
        if number in entry.released:
            catalog.release_all(number, entry.released[number])
        inventory.change_number = entry.change_numbers.get(number, inventory.change_number)


class _Snapshot:
    """Looks up the entries of a catalog that is being loaded in the snapshot of a saved map."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._encoded: defaultdict[int, list[Raw]] = defaultdict(list)
        # The rows that no catalog entry has taken yet, in the partitions that have been decoded.
        self._decoded: defaultdict[int, dict[str, Row]] = defaultdict(dict)
        self._current: dict[str, Row] = {}
        # Saved holders → (those that the catalog knows, the sums of their record hashes by bucket).
        self._totals: dict[tuple[int, ...], tuple[tuple[int, ...], list[int]]] = {}
        self._unmatched: defaultdict[int, list[SavedCopy]] = defaultdict(list)
        self._names: list[str] = []
        self._ranks = array("q")

    def read(self, entries: Iterator[MapEntry]) -> list[MapEntry]:
        """Read entries up to the end of the snapshot, if there is one. Return what else they contain."""
        postponed: list[MapEntry] = []
        for entry in entries:
            if (rows := entry.rows) is not None:
                self._encoded[rows.partition].append(rows.encoded)
                entry.rows = None
            postponed.append(entry)
            if entry.kind == Kind.SNAPSHOT_END or postponed[0].kind != Kind.SNAPSHOT:
                break
        return postponed

    def holders(self, key: str, record: Record) -> tuple[int, ...]:
        """Return the holders of a catalog entry, and note its rank and its record hash."""
        row = self._current.pop(key, None)
        if row is None and (self._encoded or self._decoded):
            self._current = self._partition(partition_of(page_key(record.name)))
            row = self._current.pop(key, None)
        if key == record.name:
            self._names.append(key)
            self._ranks.append(_NO_RANK if row is None else row.rank)
        if row is None:
            return ()
        if row.version != record.version:
            self._note_unmatched(key, row)
            return ()
        holders, sums = self._totals.get(row.holders) or self._add_total(row.holders)
        sums[bucket_of(row.version)] += row.record_hash
        return holders

    def finish(self) -> MapEntry:
        """Complete the catalog's checksums and its index. Return the copies that matched no catalog entry."""
        catalog = self._catalog
        for holders, sums in self._totals.values():
            for server in holders:
                catalog.inventories[server].add_sums(sums)
        for group in catalog.groups.values():
            for server in group.holders:
                catalog.inventories[server].count += group.pages
        catalog.index_names(self._nearly_sorted_names())
        for partition in range(PARTITIONS):
            for key, row in self._partition(partition).items():
                self._note_unmatched(key, row)
            del self._decoded[partition]
        return MapEntry(Kind.SNAPSHOT, held=self._unmatched)

    def _nearly_sorted_names(self) -> Iterator[str]:
        """Return the visible pages in the order of their ranks, followed by those that the snapshot lacks."""
        ranked = [""] * (max(self._ranks, default=0) + 2)
        # Loops in C let the CPU's cache misses overlap.
        deque(map(ranked.__setitem__, self._ranks, self._names), maxlen=0)
        del ranked[_NO_RANK]
        return chain(filter(None, ranked), compress(self._names, map(_NO_RANK.__eq__, self._ranks)))

    def _partition(self, partition: int) -> dict[str, Row]:
        rows = self._decoded[partition]
        for encoded in self._encoded.pop(partition, ()):
            rows.update(decode_rows(encoded))
        return rows

    def _add_total(self, saved: tuple[int, ...]) -> tuple[tuple[int, ...], list[int]]:
        known = tuple(sorted(self._catalog.inventories.keys() & saved))
        total = self._totals[saved] = known, [0] * MANIFEST_BUCKETS
        return total

    def _note_unmatched(self, key: str, row: Row) -> None:
        for server in self._catalog.inventories.keys() & row.holders:
            self._unmatched[server].append(SavedCopy(name_in(key), row.version))
