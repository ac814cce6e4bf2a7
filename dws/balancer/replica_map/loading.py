"""Builds a starting balancer's in-memory catalog from the on-disk catalog and the saved replica map.

The snapshot is read first, and lays out the placement groups in bulk. Each catalog entry then takes the slot
that was prepared for it, which costs little more than loading the catalog alone. The map's changes come last.

The result is not trusted. A server's replicas count only after its checksums have matched (anti_entropy.py).
"""

from array import array
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain, repeat
from struct import Struct as Layout
from typing import Final

from dws.balancer.metadata.catalog import Catalog, SavedCopy
from dws.balancer.metadata.entries import name_in, pack
from dws.balancer.metadata.version_listing import order_names
from dws.balancer.replica_map.entries import Kind, MapEntry, MapSize, Replicas, decode_entry
from dws.limits import MANIFEST_BUCKETS
from dws.messages import Record
from dws.names import bucket_of
from dws.stores.interface import CatalogEntry, CatalogHead

#: Stands in for a catalog entry until it is loaded: (version, record hash, group number, slot).
_PLACEHOLDER: Final = Layout("<QQII")


def load_catalog(
    head: CatalogHead, records: Iterable[CatalogEntry], saved_map: Iterable[bytes], now: float
) -> tuple[Catalog, MapSize]:
    """Return the catalog, ready for listings and with the replicas of the saved map, and the map's size."""
    catalog, size = Catalog(), MapSize()
    for server in head.servers:
        catalog.add_server(server.number)
    entries = _counted(map(decode_entry, saved_map), size)
    slots = _PreparedSlots(catalog)
    postponed = slots.read_snapshot(entries)
    catalog.load(records, slots.fill)
    for entry in chain([slots.unused()], postponed, entries):
        _apply(catalog, entry, now)
    order_names(catalog)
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


class _PreparedSlots:
    """Prepares an empty catalog for the entries that a snapshot lists, with a placeholder for each."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._waiting = 0
        # Group number → the sums of its record hashes, by bucket.
        self._sums: defaultdict[int, list[int]] = defaultdict(lambda: [0] * MANIFEST_BUCKETS)
        self._displaced: defaultdict[int, list[SavedCopy]] = defaultdict(list)

    def read_snapshot(self, entries: Iterator[MapEntry]) -> list[MapEntry]:
        """Read entries up to the end of the snapshot, if there is one. Return what else they contain."""
        placeholders: list[Iterator[tuple[str, bytes]]] = []
        postponed: list[MapEntry] = []
        for entry in entries:
            placeholders += map(self._prepare, entry.replicas)
            entry.replicas = []
            postponed.append(entry)
            if entry.kind == Kind.SNAPSHOT_END or postponed[0].kind != Kind.SNAPSHOT:
                break
        catalog = self._catalog
        for group in catalog.groups.values():
            for server in group.holders:
                catalog.inventories[server].account_many(self._sums[group.number], group.pages)
        # Allocated among the names, the placeholders would leave gaps that the process cannot give back.
        catalog.packed.update(chain.from_iterable(placeholders))
        self._waiting = len(catalog.packed)
        return postponed

    def _prepare(self, replicas: Replicas) -> Iterator[tuple[str, bytes]]:
        """Add entries to their placement group. Return their placeholders, lazily."""
        catalog = self._catalog
        holders = tuple(sorted(catalog.inventories.keys() & replicas.holders))
        group = catalog.groups.of(replicas.copies, holders)
        slots = catalog.groups.extend(replicas.keys, group)
        sums = self._sums[group.number]
        for bucket, known_hash in zip(map(bucket_of, replicas.versions), replicas.hashes, strict=True):
            sums[bucket] += known_hash
        columns = array("Q", replicas.versions), array("Q", replicas.hashes), repeat(group.number), slots
        return zip(replicas.keys, map(_PLACEHOLDER.pack, *columns), strict=True)

    def fill(self, key: str, record: Record) -> bool:
        """Store a catalog entry in its prepared slot. Return False if the snapshot lacks this version."""
        catalog = self._catalog
        placeholder = catalog.packed.get(key)
        if placeholder is None:
            return False
        version, known_hash, number, slot = _PLACEHOLDER.unpack(placeholder)
        group = catalog.groups.numbered[number]
        if version != record.version or group.copies != record.copies:
            self._displace(key)
            return False
        catalog.packed[key] = pack(record, number, slot, known_hash)
        group.size_bytes += record.size
        self._waiting -= 1
        return True

    def unused(self) -> MapEntry:
        """Remove the remaining placeholders. Return an entry with all copies that had no matching entry."""
        if self._waiting:
            for key in [key for key, it in self._catalog.packed.items() if len(it) == _PLACEHOLDER.size]:
                self._displace(key)
        return MapEntry(Kind.SNAPSHOT, held=self._displaced)

    def _displace(self, key: str) -> None:
        catalog = self._catalog
        version, _, number, slot = _PLACEHOLDER.unpack(catalog.packed.pop(key))
        group = catalog.groups.numbered[number]
        catalog.groups.remove(slot, 0, group)
        for server in group.holders:
            catalog.inventories[server].account(name_in(key), version, -1)
            self._displaced[server].append(SavedCopy(name_in(key), version))
        self._waiting -= 1
