"""Builds a starting balancer's in-memory catalog from the on-disk catalog and the saved replica map.

The snapshot is read first but stays encoded. Each catalog entry is then added with the holders that the
snapshot lists for it. The map's changes are applied last.

The result is not trusted. A server's replicas count only after its checksums have matched (anti_entropy.py).
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain
from typing import Final

from msgspec import Raw

from dws.balancer.metadata.entries import is_kept, name_in
from dws.compatibility.memory_catalog.catalog import Catalog, SavedCopy
from dws.compatibility.memory_catalog.version_listing import order_names
from dws.compatibility.replica_map.entries import (
    PARTITIONS,
    Kind,
    MapEntry,
    MapSize,
    Row,
    Summary,
    decode_entry,
    decode_rows,
    partition_of,
)
from dws.compatibility.replica_map.name_order import NO_RANK, NameOrder, WrongRanks
from dws.protocol.messages import Record
from dws.protocol.names import bucket_of, page_key, record_hash
from dws.stores.interface import CatalogEntry, CatalogHead

#: Stands in for the row of an entry that the snapshot lacks. No real version is 0.
_NO_ROW: Final = Row(0, NO_RANK, 0)


def load_catalog(
    head: CatalogHead, records: Iterable[CatalogEntry], saved_map: Iterable[bytes], now: float
) -> tuple[Catalog, MapSize]:
    """Return the catalog, ready for listings and with the replicas of the saved map, and the map's size."""
    catalog, size = Catalog(), MapSize()
    for server in head.servers:
        catalog.add_server(server.number)
    entries = _counted(map(decode_entry, saved_map), size)
    first_entries = _read_snapshot(entries)
    snapshot = _Snapshot(catalog, first_entries)
    catalog.load(records, snapshot.holders)
    for entry in chain([snapshot.finish()], first_entries, entries):
        _apply(catalog, entry, now)
    order_names(catalog)
    return catalog, size


def _counted(entries: Iterable[MapEntry], size: MapSize) -> Iterator[MapEntry]:
    for entry in entries:
        size.add(entry)
        yield entry


def _read_snapshot(entries: Iterator[MapEntry]) -> list[MapEntry]:
    """Take the entries up to the end of the snapshot, or only the first one if the map has no snapshot."""
    taken: list[MapEntry] = []
    for entry in entries:
        taken.append(entry)
        if entry.kind == Kind.SNAPSHOT_END or taken[0].kind != Kind.SNAPSHOT:
            break
    return taken


def _apply(catalog: Catalog, entry: MapEntry, now: float) -> None:
    """Apply what an entry says about each server that the catalog still knows."""
    for number, inventory in catalog.inventories.items():
        if number in entry.held:
            catalog.hold_all(number, entry.held[number], now)
        if number in entry.released:
            catalog.release_all(number, entry.released[number])
        inventory.change_number = entry.change_numbers.get(number, inventory.change_number)


class _Snapshot:
    """Looks up the entries of a catalog that is being loaded in the snapshot of a saved map.

    The rows are taken out of `entries`, so that their memory is freed as they are used.
    """

    def __init__(self, catalog: Catalog, entries: list[MapEntry]) -> None:
        self._catalog = catalog
        summary = entries[-1].summary if entries else None
        self._encoded: dict[int, list[Raw]] = {}
        for entry in entries:
            if entry.rows is not None and summary is not None:
                self._encoded.setdefault(entry.rows.partition, []).append(entry.rows.encoded)
            entry.rows = None
        summary = summary or Summary()
        self._holder_sets = summary.holder_sets
        # The servers of each holder set that the catalog still knows.
        self._known = [tuple(sorted(catalog.inventories.keys() & it.servers)) for it in summary.holder_sets]
        # The decoded rows that no catalog entry has taken yet.
        self._rows: dict[str, Row] = {}
        self._unmatched: defaultdict[int, list[SavedCopy]] = defaultdict(list)
        self._order = NameOrder(summary.rank_count)

    def holders(self, keys: list[str], records: list[Record]) -> list[tuple[int, ...]]:
        """Return the holders of catalog entries, which are either all current or all kept versions."""
        # The catalog's file is in the order of the partitions, so this decodes the next one in time.
        self._decode(partition_of(page_key(records[-1].name)))
        take, known = self._rows.pop, self._known
        rows = [self._find(key) if (row := take(key, None)) is None else row for key in keys]
        if not is_kept(keys[0]):
            self._order.add(keys, [row.rank for row in rows])
        return [
            known[row.holder_set] if row.version == record.version else self._mismatch(key, row)
            for key, record, row in zip(keys, records, rows, strict=True)
        ]

    def finish(self) -> MapEntry:
        """Complete the catalog's checksums and its index. Return the copies that matched no catalog entry."""
        catalog = self._catalog
        for partition in range(PARTITIONS):
            self._decode(partition)
        while self._rows:
            self._mismatch(*self._rows.popitem())
        for servers, holder_set in zip(self._known, self._holder_sets, strict=True):
            for server in servers:
                catalog.inventories[server].add_sums(holder_set.sums)
        for group in catalog.groups.values():
            for server in group.holders:
                catalog.inventories[server].count += group.pages
        # If this fails, `order_names` sorts the names from scratch.
        with suppress(WrongRanks):
            catalog.index_names(chain.from_iterable(self._order.sorted_runs()))
        return MapEntry(Kind.SNAPSHOT, held=self._unmatched)

    def _decode(self, partition: int) -> None:
        for encoded in self._encoded.pop(partition, ()):
            self._rows.update(decode_rows(encoded))

    def _find(self, key: str) -> Row:
        """Take the row of an entry whose partition may still be encoded."""
        if self._encoded:
            self._decode(partition_of(page_key(name_in(key))))
        return self._rows.pop(key, _NO_ROW)

    def _mismatch(self, key: str, row: Row) -> tuple[()]:
        """Turn a row that matches no catalog entry into separate copies. Return the entry's holders: none."""
        if row is not _NO_ROW:
            copy = SavedCopy(name_in(key), row.version)
            # Adding the copies adds their hash again.
            sums = self._holder_sets[row.holder_set].sums
            sums[bucket_of(row.version)] -= record_hash(page_key(copy.name), row.version)
            for server in self._known[row.holder_set]:
                self._unmatched[server].append(copy)
        return ()
