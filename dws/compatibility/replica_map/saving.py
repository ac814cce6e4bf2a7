"""Keeps the saved replica map up to date. It does no I/O, and returns the writes for the caller to perform.

Changes are appended several times a second, because a web server remembers only its latest changes. When they
add up to a large share of the map, the map is rewritten in small steps between requests. Changes during a
rewrite go to both files, so the balancer can be killed at any time.
"""

from collections import defaultdict
from collections.abc import Iterator
from itertools import takewhile

from msgspec import Raw, Struct

from dws.balancer.metadata.entries import kept_key
from dws.compatibility.memory_catalog.catalog import Catalog, Inventory, SavedCopy
from dws.compatibility.memory_catalog.entries import unpack_head
from dws.compatibility.memory_catalog.version_listing import names_from, order_names
from dws.compatibility.replica_map.entries import (
    HolderSet,
    Kind,
    MapEntry,
    MapSize,
    MapWrite,
    Row,
    Rows,
    Summary,
    partition_of,
)
from dws.protocol.messages import encode
from dws.protocol.names import MASK_64, bucket_of, page_key, record_hash


class SaveSettings(Struct, frozen=True):
    """The pace and the limits of saving the replica map.

    Attributes:
        append_s: The interval between two appends of recent changes.
        step_s: The interval between two steps of a rewrite.
        step_pages: The number of pages that a step saves. Lookups wait for that long.
        rewrite_share: A rewrite begins when the changes exceed this share of the snapshot, plus
            `rewrite_min`. A smaller share makes starts quicker and writes slower.
        unsaved_max: The number of changes that may wait for a slow disk. Beyond it, they are discarded.
        settle_s: The delay before a rewrite, after records have been read from a server's page list.
        retry_s: The delay before the rewrite that follows a failed write or discarded changes.
    """

    append_s: float = 0.25
    step_s: float = 0.01
    step_pages: int = 1_000
    rewrite_share: float = 0.2
    rewrite_min: int = 20_000
    unsaved_max: int = 500_000
    settle_s: float = 2.0
    retry_s: float = 30.0


class MapSaver:
    """Decides what to write to the saved replica map. At most one write is in progress at a time.

    Args:
        size: The size of the saved map from which `catalog` was loaded.
    """

    def __init__(self, catalog: Catalog, size: MapSize, settings: SaveSettings, now: float) -> None:
        catalog.is_saved = True
        self._catalog = catalog
        self._settings = settings
        # The size of the current file, or None if it lacks changes and must be rewritten.
        self._size: MapSize | None = size
        self._saved_numbers = self._change_numbers()
        self._snapshot: Iterator[MapEntry] | None = None
        self._new_size = MapSize()
        self._is_writing = False
        self._append_at = self._step_at = now

    def wake_at(self) -> float:
        is_stepping = self._snapshot is not None and not self._is_writing
        return min(self._append_at, self._step_at) if is_stepping else self._append_at

    def poll(self, now: float) -> MapWrite | None:
        """Return the next write, if one is due. Call `written` or `failed` when it has ended."""
        if now < self.wake_at():
            return None
        is_append_due = now >= self._append_at
        if is_append_due:
            self._append_at = now + self._settings.append_s
        if self._is_writing:
            if sum(len(it.unsaved) for it in self._catalog.inventories.values()) > self._settings.unsaved_max:
                self._give_up(now)
            return None
        write = MapWrite()
        if is_append_due:
            if any(it.unsaved and it.change_number < 0 for it in self._catalog.inventories.values()):
                # A server's page list is being read, and a rewrite would be outdated as soon as it ends.
                self._step_at = max(self._step_at, now + self._settings.settle_s)
            self._append_changes(write)
        if now >= self._step_at:
            self._rewrite(write, now)
        self._is_writing = write != MapWrite()
        return write if self._is_writing else None

    def last_write(self) -> MapWrite:
        """Return the changes that remain to be saved when the balancer stops."""
        self._append_changes(write := MapWrite())
        return MapWrite(write.changes)

    def written(self) -> None:
        self._is_writing = False

    def failed(self, now: float) -> None:
        """Handle a failed write. Nothing more is appended until the map has been rewritten."""
        self._is_writing = False
        self._give_up(now)

    def _give_up(self, now: float) -> None:
        self._size = self._snapshot = None
        self._step_at = now + self._settings.retry_s
        for inventory in self._catalog.inventories.values():
            inventory.unsaved = {}

    def _change_numbers(self) -> dict[int, int]:
        return {number: it.change_number for number, it in self._catalog.inventories.items()}

    def _append_changes(self, write: MapWrite) -> None:
        entry = MapEntry(Kind.CHANGES, change_numbers=self._change_numbers())
        for number, inventory in self._catalog.inventories.items():
            if inventory.unsaved:
                changes, inventory.unsaved = inventory.unsaved, {}
                entry.held[number] = [SavedCopy(*copy) for copy, is_stored in changes.items() if is_stored]
                entry.released[number] = [copy for copy, is_stored in changes.items() if not is_stored]
        if not entry.held and entry.change_numbers == self._saved_numbers:
            return
        self._saved_numbers, encoded = entry.change_numbers, encode(entry)
        if self._size is not None:
            self._size.add(entry)
            write.changes = encoded
        if self._snapshot is not None:
            self._new_size.add(entry)
            write.rewritten.append(encoded)

    def _needs_rewrite(self) -> bool:
        size, settings = self._size, self._settings
        return size is None or size.changes > settings.rewrite_min + settings.rewrite_share * size.snapshot

    def _rewrite(self, write: MapWrite, now: float) -> None:
        """Do one step of the rewrite that is in progress, or begin one if it is due."""
        if self._snapshot is None:
            if not self._needs_rewrite():
                return
            self._snapshot, self._new_size, write.begins = self._entries(now), MapSize(), True
        self._step_at = now + self._settings.step_s
        entry = next(self._snapshot)
        self._new_size.add(entry)
        write.rewritten.append(encode(entry))
        if entry.kind == Kind.SNAPSHOT_END:
            self._snapshot, self._size, write.ends = None, self._new_size, True

    def _entries(self, began: float) -> Iterator[MapEntry]:
        """Yield a snapshot of the replica map in steps. The catalog may change between any two of them."""
        yield MapEntry(Kind.SNAPSHOT, change_numbers=self._change_numbers())
        # A stray can become visible behind the scan, and a page ahead of it can become a stray, without any
        # change on a server. Saving all strays before the scan, and the new ones after it, covers both.
        inventories = self._catalog.inventories
        yield from self._strays({number: list(it.strays) for number, it in inventories.items()})
        scan = _Scan(self._catalog, self._settings.step_pages)
        yield from scan.entries()
        yield from self._strays({number: _found_since(it, began) for number, it in inventories.items()})
        yield MapEntry(Kind.SNAPSHOT_END, summary=scan.summary)

    def _strays(self, listed: dict[int, list[tuple[str, int]]]) -> Iterator[MapEntry]:
        limit = self._settings.step_pages
        for number, strays in listed.items():
            for start in range(0, len(strays), limit):
                held = [SavedCopy(*it) for it in strays[start : start + limit] if self._is_intact(number, it)]
                yield MapEntry(Kind.SNAPSHOT, held={number: held})

    def _is_intact(self, number: int, copy: tuple[str, int]) -> bool:
        """Return True if a server still stores a copy, unless the copy's digest may be wrong."""
        catalog = self._catalog
        inventory = catalog.inventories[number]
        if copy not in inventory.strays:
            return catalog.holds(number, *copy)
        return copy in inventory.disowned or catalog.key_of(*copy) is None


class _Scan:
    """Turns the catalog's entries into the rows of a snapshot, in the order of the names."""

    def __init__(self, catalog: Catalog, step_pages: int) -> None:
        self.summary = Summary()
        self._catalog = catalog
        self._step_pages = step_pages
        self._waiting: defaultdict[int, dict[str, Row]] = defaultdict(dict)
        self._holder_sets: dict[tuple[int, ...], int] = {}

    def entries(self) -> Iterator[MapEntry]:
        """Yield one entry per step. Each has the rows of the partition that has waited longest."""
        after, has_more = "", True
        while has_more or self._waiting:
            if has_more and order_names(self._catalog):
                names = names_from(self._catalog, "", after, self._step_pages)
                for name in names:
                    self._add_rows(name)
                after, has_more = max(names, default=""), bool(names)
            entry = MapEntry(Kind.SNAPSHOT)
            if self._waiting:
                rows = self._waiting.pop(partition := next(iter(self._waiting)))
                entry.rows = Rows(partition, len(rows), Raw(encode(rows)))
            yield entry

    def _add_rows(self, name: str) -> None:
        """Add the current and the kept versions of the next page to their partition."""
        catalog, past, storage_key = self._catalog, self._catalog.history.past, page_key(name)
        for key in (name, *(kept_key(name, it) for it in past[name])) if name in past else (name,):
            # A removed page and a delete marker have no entry.
            if (packed := catalog.packed.get(key)) is not None:
                version, _, _, _, group = unpack_head(packed)
                index = self._holder_set(catalog.groups.numbered[group].holders)
                sums, bucket = self.summary.holder_sets[index].sums, bucket_of(version)
                sums[bucket] = (sums.get(bucket, 0) + record_hash(storage_key, version)) & MASK_64
                self._waiting[partition_of(storage_key)][key] = Row(version, self.summary.rank_count, index)
        self.summary.rank_count += 1

    def _holder_set(self, servers: tuple[int, ...]) -> int:
        if servers not in self._holder_sets:
            self._holder_sets[servers] = len(self._holder_sets)
            self.summary.holder_sets.append(HolderSet(servers))
        return self._holder_sets[servers]


def _found_since(inventory: Inventory, since: float) -> list[tuple[str, int]]:
    newest_first = reversed(inventory.strays.items())
    return [copy for copy, _ in takewhile(lambda stray: stray[1] >= since, newest_first)]
