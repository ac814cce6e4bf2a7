"""The in-memory catalog: the visible version of each page, and the servers that store it.

It combines the committed pages (`pages`) with the records that each server has reported. A reported record is
either a replica of a visible version or a *stray*, which is any other record on the server's disk.

A version that a bucket's history keeps is an entry like any other, under a key of its own (entries.py). It
therefore has replicas, and is repaired and rebalanced, but no lookup or listing by name finds it.

Per-bucket checksums of each server's records are updated incrementally, so they can be compared with the
server's own at any time. Pages are grouped by their servers, so the pages affected by the loss of a server
are found without a full scan.
"""

from array import array
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import filterfalse, islice
from typing import ClassVar

from msgspec import Struct, field
from msgspec.structs import replace

from dws.access.exposure import controls_access
from dws.access.site_rules import FILE_MAX_BYTES
from dws.balancer.metadata.entries import is_kept, kept_key, name_in
from dws.balancer.metadata.placement_groups import CONFIG_COPIES, GUARD_COPIES, LOG_COPIES, GroupKey
from dws.compatibility.memory_catalog.entries import PageEntry, Pages, pack, regroup, unpack_head, unpack_page
from dws.compatibility.memory_catalog.expiry_index import ExpiryIndex
from dws.compatibility.memory_catalog.history_index import HistoryIndex
from dws.compatibility.memory_catalog.name_index import NameIndex
from dws.compatibility.memory_catalog.placement_groups import PlacementGroup, PlacementGroups
from dws.compatibility.memory_catalog.tenants import Tenants
from dws.protocol.limits import INLINE_MAX_BYTES, MANIFEST_BUCKETS
from dws.protocol.messages import Record
from dws.protocol.names import (
    CONFIG_PREFIX,
    MASK_64,
    RESERVATIONS_PREFIX,
    UNLISTED_PREFIXES,
    bucket_of,
    page_key,
    record_hash,
)
from dws.protocol.releases import METADATA_TYPE
from dws.stores.interface import CatalogEntry, Decision, PageChange, StoredRevision
from dws.tenancy.history import folder_of

#: The entries that `load` handles together. They should fit in the CPU's caches.
_LOAD_ENTRIES = 1_000
#: Stands in for the result of unpack_page when a page is not in the catalog. No real version is 0.
_NO_PAGE = (0, 0, b"", 0, 0, 0, 0)
#: A pending move of pages between groups: (old group, new group, page slots, page sizes).
_Move = tuple[PlacementGroup, PlacementGroup, list[int], list[int]]
_Holders = Callable[[list[str], list[Record]], list[tuple[int, ...]]]


def _copies_of(record: Record) -> int:
    """Return the replica count of a page's placement group."""
    if record.copies or ("/_" not in record.name and "/netlify.toml" not in record.name):
        return record.copies
    if record.name.startswith(CONFIG_PREFIX):
        return CONFIG_COPIES
    if record.name.startswith(UNLISTED_PREFIXES) and record.size <= INLINE_MAX_BYTES:
        return LOG_COPIES
    controls_site = record.content_type == METADATA_TYPE or controls_access(record.name)
    return GUARD_COPIES if controls_site and record.size <= FILE_MAX_BYTES else 0


class SavedCopy(Struct, array_like=True, gc=False):
    """A page version on a server, as the saved replica map lists it. It has no digest to compare."""

    name: str
    version: int
    digest: ClassVar[None] = None


class HeldRecords(Struct):
    """Page versions in columns. A server may have millions, and pairs would take ten times the memory."""

    names: list[str] = []
    versions: "array[int]" = field(default_factory=lambda: array("Q"))

    def pairs(self) -> set[tuple[str, int]]:
        return set(zip(self.names, self.versions, strict=True))


class Inventory:
    """The balancer's view of one web server's disk: checksums, a record count, and any unusable records.

    Attributes:
        strays: The stored page versions that are not valid replicas, as (name, version) → time found, oldest
            first. They are not current, have the wrong digest, or are in `disowned`.
        disowned: The replicas that are about to be deleted. They never count, even if reported again.
        change_number: The last change of the server's store that this view includes, or -1. It only says
            where catching up should begin. The checksums decide whether the view is correct.
        unsaved: The changes that the saved replica map lacks, as (name, version) → True if stored.
    """

    __slots__ = ("change_number", "count", "disowned", "strays", "sums", "unsaved")

    def __init__(self) -> None:
        self.sums = [0] * MANIFEST_BUCKETS
        self.count = 0
        self.strays: dict[tuple[str, int], float] = {}
        self.disowned: set[tuple[str, int]] = set()
        self.change_number = -1
        self.unsaved: dict[tuple[str, int], bool] = {}

    def account(self, name: str, version: int) -> None:
        sums, bucket = self.sums, bucket_of(version)
        sums[bucket] = (sums[bucket] + record_hash(page_key(name), version)) & MASK_64
        self.count += 1

    def add_sums(self, sums: Mapping[int, int]) -> None:
        for bucket, added in sums.items():
            self.sums[bucket] = (self.sums[bucket] + added) & MASK_64


class _BulkMove:
    """Adds one web server to the replica lists of many pages, by moving them between page groups in bulk."""

    __slots__ = ("_groups", "_moves", "_server")

    def __init__(self, groups: PlacementGroups, server: int) -> None:
        self._groups = groups
        self._server = server
        self._moves: dict[int, _Move] = {}

    def take(self, number: int, slot: int, size: int) -> int | None:
        """Schedule the move of the page in `slot` from group `number` to the group that also has this server.
        Return the new group's number, or None if the server already stores the page."""
        move = self._moves.get(number)
        if move is None:
            move = self._moves[number] = self._new_move(self._groups.numbered[number])
        old, new, slots, sizes = move
        if old is new:
            return None
        slots.append(slot)
        sizes.append(size)
        return new.number

    def _new_move(self, group: PlacementGroup) -> _Move:
        if self._server in group.holders:
            return group, group, [], []
        joined = self._groups.of(group.copies, tuple(sorted((*group.holders, self._server))))
        return group, joined, [], []

    def end(self) -> None:
        """Move all pages collected by `take` to their new groups (sets of pages on the same servers)."""
        # Moving pages earlier could empty and delete a group that `take` still refers to.
        for old, new, slots, sizes in self._moves.values():
            if slots:
                self._groups.move(slots, sum(sizes), old, new)


class Catalog:
    def __init__(self, entries: Iterable[CatalogEntry] = ()) -> None:
        self.packed: dict[str, bytes] = {}
        """Page name or kept version's key → its packed metadata (entries.py). Lookups read this directly."""
        self.groups = PlacementGroups()
        """All pages, grouped by the servers that store them. Used to count replicas."""
        self.pages: Mapping[str, PageEntry] = Pages(self.packed, self.groups.numbered)
        """The same entries, unpacked on access. All code except lookups uses this."""
        self.inventories: dict[int, Inventory] = {}
        self.expiries = ExpiryIndex()
        self.reservations: set[str] = set()
        """The marker pages that reserve URL prefixes for apps. Kept here to avoid sorting all page names."""
        self.tenants = Tenants()
        self.history = HistoryIndex()
        self.bytes_visible = 0
        self.kept_versions = 0
        self.kept_bytes = 0
        self.is_saved = False
        """True while a MapSaver collects the `unsaved` changes of the inventories."""
        self._order: NameIndex | None = None
        self.load(entries, lambda keys, records: [()] * len(keys))

    def load(self, entries: Iterable[CatalogEntry], holders: _Holders) -> None:
        """Add the entries of the on-disk catalog to this catalog, which must have none yet.

        Args:
            holders: Returns the servers for each of some keys and their records. The caller must update the
                servers' inventories.
        """
        remaining = iter(entries)
        while chunk := list(islice(remaining, _LOAD_ENTRIES)):
            current = [entry for entry in chunk if isinstance(entry, Record)]
            self._load_current(current, holders)
            if len(current) < len(chunk):
                self._load_history([entry for entry in chunk if isinstance(entry, StoredRevision)], holders)
        self.history.finish_loading()
        self.tenants.recount_inherited(self._kept_in)

    def _load_current(self, records: list[Record], holders: _Holders) -> None:
        self._load_entries([record.name for record in records], records, holders)
        self.bytes_visible += sum([record.size for record in records])
        self.tenants.add_all(records)
        for record in records:
            # Most pages are in neither index, and this test is cheaper than the call.
            if record.expires or RESERVATIONS_PREFIX in record.name:
                self._index(record.name, record)

    def _load_history(self, entries: list[StoredRevision], holders: _Holders) -> None:
        for entry in entries:
            self.history.add(entry.name, entry.revision)
        self._load_kept([entry.record for entry in entries if entry.record is not None], holders)

    def _load_kept(self, kept: list[Record], holders: _Holders) -> None:
        self._load_entries([kept_key(record.name, record.version) for record in kept], kept, holders)
        for record in kept:
            self._count_kept(record.name, record.version, record.size, 1)

    def _load_entries(self, keys: list[str], records: list[Record], holders: _Holders) -> None:
        if not keys:
            return
        by_group: defaultdict[tuple[int, tuple[int, ...]], list[int]] = defaultdict(list)
        for index, servers in enumerate(holders(keys, records)):
            by_group[_copies_of(records[index]), servers].append(index)
        for (copies, servers), indexes in by_group.items():
            group = self.groups.of(copies, servers)
            own_keys, own = [keys[index] for index in indexes], [records[index] for index in indexes]
            slots = self.groups.extend(own_keys, sum([record.size for record in own]), group)
            # With all values ready, the cache misses of the insertions overlap.
            values = [pack(record, group.number, slot) for record, slot in zip(own, slots, strict=True)]
            self.packed.update(zip(own_keys, values, strict=True))

    @property
    def page_count(self) -> int:
        """The number of visible pages."""
        return len(self.packed) - self.kept_versions

    def last_known_time(self) -> float:
        """Return a recent Unix time that has certainly passed, or 0 if no history depends on the clock."""
        buckets = (self.tenants.buckets[name] for name in self.tenants.tracked)
        return self.history.trusted_at or max((bucket.created_at for bucket in buckets), default=0.0)

    def apply(self, decision: Decision, holders: Collection[int], now: float) -> list[str]:
        """Apply a durable catalog change, and return the pages that it removes but that did not exist.

        `holders` includes every server that may have reported one of the new versions.
        """
        changes = dict(decision.page_changes())
        kept = {name for name, change in changes.items() if change.kept}
        for record in decision.puts:
            if self.visible(record.name) == (record.version, record.digest):
                self.renew(record)
            else:
                self.show(record, holders, now, keep=record.name in kept)
        absent = [name for name in decision.removes if not self.hide(name, now, keep=name in kept)]
        for name, change in changes.items():
            if change.restored_at:
                self._restore(name, change, now)
            if change.retagged:
                key = kept_key(name, change.retagged[0])
                self._repack(key, replace(self.pages[key].record(name), packed_extra=change.retagged[1]))
            for version in change.purged:
                self._purge(name, version, now)
            self.history.update(name, change)
        self.tenants.recount_inherited(self._kept_in)
        for record in decision.adopted:
            self._adopt(record, holders)
        return absent

    def _adopt(self, record: Record, holders: Iterable[int]) -> None:
        """Make a stray a kept version. The history must have its revision."""
        holding = self._claim_strays(record, holders)
        self._load_kept([record], lambda keys, records: [holding])
        self.history.sort_past(record.name)

    def show(self, record: Record, holders: Iterable[int], now: float, *, keep: bool = False) -> None:
        """Make `record` the version that readers see, with replicas on those `holders` that have reported it.
        With `keep`, the version that it replaces stays in the catalog."""
        name = self._retire(record.name, now, keep) or record.name
        self._insert(name, record, self._claim_strays(record, holders))

    def _claim_strays(self, record: Record, holders: Iterable[int]) -> tuple[int, ...]:
        """Return those `holders` that have reported a version, which then no longer counts as a stray."""
        name, holding = record.name, []
        for server in holders:
            inventory = self.inventories.get(server)
            if inventory is not None and inventory.strays.pop((name, record.version), None) is not None:
                holding.append(server)
        return tuple(sorted(holding))

    def renew(self, record: Record) -> None:
        """Change the expiry time or the tags of a page's visible version, keeping its replicas."""
        self._repack(record.name, record)
        self.expiries.note(record.name, record.expires)

    def _repack(self, key: str, record: Record) -> None:
        version, _, _, _, number, _, slot = unpack_page(self.packed[key])
        assert version == record.version
        self.packed[key] = pack(record, number, slot)

    def hide(self, name: str, now: float, *, keep: bool = False) -> bool:
        """Remove a page, but with `keep` not its version. Return False if the page did not exist."""
        own_name = self._retire(name, now, keep)
        if own_name is None:
            return False
        del self.packed[name]
        self.reservations.discard(name)
        if self._order is not None:
            self._order.note(own_name, False)
        return True

    def _insert(self, name: str, record: Record, holders: tuple[int, ...]) -> None:
        is_new = name not in self.packed
        group = self.groups.of(_copies_of(record), holders)
        self.packed[name] = pack(record, group.number, self.groups.add(name, record.size, group))
        self.bytes_visible += record.size
        self.tenants.add(record)
        self._index(name, record)
        if self._order is not None and is_new:
            self._order.note(name, True)

    def _index(self, name: str, record: Record) -> None:
        if name.startswith(RESERVATIONS_PREFIX):
            self.reservations.add(name)
        if record.expires:
            self.expiries.note(name, record.expires)

    def _retire(self, name: str, now: float, keep: bool) -> str | None:
        """Keep a page's current version, or else mark its replicas as garbage. Return the page's name, or
        None if it is absent. The caller must replace or delete the entry."""
        packed = self.packed.get(name)
        if packed is None:
            return None
        version, size, _, _, number, _, slot = unpack_page(packed)
        group = self.groups.numbered[number]
        # Return the string that the catalog already holds, so that callers need not store a second copy.
        if keep:
            key = kept_key(name, version)
            self.packed[key], name = packed, self.groups.rename(slot, key, group)
            self._count_kept(name, version, size, 1)
        else:
            name = self.groups.remove(slot, size, group)
            for server in group.holders:
                self.inventories[server].strays[(name, version)] = now
        self.bytes_visible -= size
        self.tenants.remove(name, version, size)
        if name in self.expiries.by_name:
            self.expiries.note(name, 0)
        return name

    def _restore(self, name: str, change: PageChange, now: float) -> None:
        """Make a kept version current again, with the replicas that it has."""
        entry = self._take_kept(name, change.current)
        name = self._retire(name, now, bool(change.kept)) or name
        self._insert(name, change.restored(entry.record(name)), entry.holders)

    def _purge(self, name: str, version: int, now: float) -> None:
        """Mark the replicas of a kept version as garbage. A delete marker has no entry."""
        if kept_key(name, version) in self.packed:
            for server in self._take_kept(name, version).holders:
                self.inventories[server].strays[(name, version)] = now

    def _take_kept(self, name: str, version: int) -> PageEntry:
        key = kept_key(name, version)
        entry = self.pages[key]
        _, size, _, _, number, _, slot = unpack_page(self.packed.pop(key))
        self.groups.remove(slot, size, self.groups.numbered[number])
        self._count_kept(name, version, -size, -1)
        return entry

    def _count_kept(self, name: str, version: int, size_bytes: int, versions: int) -> None:
        self.kept_versions += versions
        self.kept_bytes += size_bytes
        self.tenants.count_kept(name, version, size_bytes, versions)

    def _kept_in(self, folders: set[str]) -> Iterator[tuple[str, int, int]]:
        for name, past in self.history.past.items():
            if (folder := folder_of(name)) in folders:
                for version in past:
                    if (key := kept_key(name, version)) in self.packed:
                        yield folder, version, self.size_of(key)

    def key_of(self, name: str, version: int) -> str | None:
        """Return the key in `pages` of this version of a page, or None if it is neither current nor kept."""
        packed = self.packed.get(name)
        if packed is not None and unpack_head(packed)[0] == version:
            return name
        return key if self.kept_versions and (key := kept_key(name, version)) in self.packed else None

    def visible(self, name: str) -> tuple[int, bytes] | None:
        """Return a page's (version, digest), or None if it does not exist. Cheaper than `pages[name]`."""
        packed = self.packed.get(name)
        if packed is None:
            return None
        version, _, digest, _, _ = unpack_head(packed)
        return version, digest

    def size_of(self, name: str) -> int:
        """Return a page's size in bytes, or 0 if it does not exist."""
        packed = self.packed.get(name)
        return 0 if packed is None else int(unpack_head(packed)[1])

    def group_of(self, name: str) -> GroupKey | None:
        """Return the page's (requested replica count, servers), or None if the page does not exist."""
        packed = self.packed.get(name)
        return None if packed is None else self.groups.numbered[unpack_head(packed)[-1]].key

    def hold_all(self, server: int, records: Iterable[Record | SavedCopy], now: float) -> int:
        """Record that a server stores these records, and return how many of them were new.

        A record does not count as a replica if its digest is wrong or it is about to be deleted. This is a
        bulk operation because a balancer loads millions of records when it starts.
        """
        inventory, pages = self.inventories[server], self.packed
        strays, disowned, sums = inventory.strays, inventory.disowned, inventory.sums
        known = inventory.count
        unsaved = inventory.unsaved if self.is_saved else {}
        moves = _BulkMove(self.groups, server)
        move, past = moves.take, self.history.past
        for record in records:
            name, version = record.name, record.version
            if strays and (name, version) in strays:
                continue
            key = kept_key(name, version) if past and version in past.get(name, ()) else name
            packed = pages.get(key)
            visible, size, digest, _, number, known_hash, slot = (
                unpack_page(packed) if packed is not None else _NO_PAGE
            )
            is_wrong = visible == version and record.digest not in (digest, None)
            if packed is None or visible != version or is_wrong or (name, version) in disowned:
                strays[name, version] = now
                known_hash = record_hash(page_key(name), version)
            else:
                joined = move(number, slot, size)
                if joined is None:
                    continue
                known_hash = known_hash or record_hash(page_key(name), version)
                pages[key] = regroup(packed, joined, known_hash)
            # The saved map has no digests, so a copy with the wrong one would be loaded as a valid replica.
            if not is_wrong:
                unsaved[name, version] = True
            inventory.count += 1
            bucket = bucket_of(version)
            sums[bucket] = (sums[bucket] + known_hash) & MASK_64
        moves.end()
        return inventory.count - known

    def release_all(self, server: int, copies: Iterable[tuple[str, int]]) -> int:
        """Record that a server no longer stores these records, and return how many were removed."""
        inventory = self.inventories[server]
        strays, sums = inventory.strays, inventory.sums
        known = inventory.count
        unsaved = inventory.unsaved if self.is_saved else {}
        for name, version in copies:
            # Most are deleted garbage. A record is never both a stray and a replica.
            if strays.pop((name, version), None) is None:
                if (key := self._replica_key(server, name, version)) is None:
                    continue
                self._take_from(server, key)
            unsaved[name, version] = False
            inventory.count -= 1
            bucket = bucket_of(version)
            sums[bucket] = (sums[bucket] - record_hash(page_key(name), version)) & MASK_64
        return known - inventory.count

    def holds(self, server: int, name: str, version: int) -> bool:
        is_stray = (name, version) in self.inventories[server].strays
        return is_stray or self._replica_key(server, name, version) is not None

    def _replica_key(self, server: int, name: str, version: int) -> str | None:
        """Return the key of a current or kept version if `server` has a valid replica of it, or else None."""
        key = self.key_of(name, version)
        if key is None or server not in self.groups.numbered[unpack_head(self.packed[key])[-1]].holders:
            return None
        return key

    def disown(self, server: int, name: str, version: int, now: float) -> None:
        """Stop counting a replica of a current or kept version, because it is about to be deleted."""
        key = self._replica_key(server, name, version)
        assert key is not None
        self.inventories[server].disowned.add((name, version))
        self.inventories[server].strays[(name, version)] = now
        self._take_from(server, key)

    def drop_over(self, server: int, name: str, version: int) -> None:
        """Clear a replica's "about to be deleted" mark. Call this once its job is done or cancelled."""
        self.inventories[server].disowned.discard((name, version))

    def add_server(self, server: int) -> None:
        self.inventories.setdefault(server, Inventory())

    def forget(self, server: int, limit: int) -> bool:
        """Remove a server from the replica lists of up to `limit` pages. Return True when it is in none."""
        self.inventories[server] = Inventory()
        for key in [key for key in self.groups if server in key.holders]:
            for name in list(islice(self.groups.names(key), limit)):
                self._take_from(server, name)
                limit -= 1
            if limit <= 0:
                return False
        return True

    def held_in(self, server: int, buckets: set[int]) -> dict[int, HeldRecords]:
        """Return the page versions that the server is known to store, for each given hash bucket.
        This scans the whole catalog, but is needed only in the rare case of a checksum mismatch."""
        held = {bucket: HeldRecords() for bucket in buckets}
        if buckets and self.inventories[server].count:
            for name, version in self._records_of(server):
                if (records := held.get(bucket_of(version))) is not None:
                    records.names.append(name)
                    records.versions.append(version)
        return held

    def _records_of(self, server: int) -> Iterator[tuple[str, int]]:
        for key in self.groups:
            if server in key.holders:
                for name in self.groups.names(key):
                    yield name_in(name), unpack_head(self.packed[name])[0]
        yield from list(self.inventories[server].strays)

    def _take_from(self, server: int, name: str) -> None:
        packed = self.packed[name]
        _, size, _, _, number, known_hash, slot = unpack_page(packed)
        old = self.groups.numbered[number]
        new = self.groups.of(old.copies, tuple(holder for holder in old.holders if holder != server))
        self.packed[name] = regroup(packed, new.number, known_hash)
        self.groups.move([slot], size, old, new)

    def index_names(self, names: Iterable[str]) -> NameIndex:
        """Create the index for listings from all visible names, which must be sorted."""
        self._order = NameIndex(self.packed, names)
        return self._order

    def order_names(self) -> bool:
        """Do one step of sorting the page names for listings. Return True if the index is up to date."""
        return (self._order or self.index_names(sorted(filterfalse(is_kept, self.packed)))).work()

    def names_from(self, prefix: str, after: str, limit: int, delimiter: str = "") -> tuple[list[str], bool]:
        """Return sorted page names that start with `prefix` and follow `after`, and whether there are more.
        Pending sorting is done first. With a delimiter, each folder is collapsed into one name."""
        while not self.order_names():
            pass
        assert self._order is not None
        if delimiter:
            return self._order.folded_from(prefix, after, limit, delimiter)
        return self._order.names_from(prefix, after, limit)

    def check(self) -> None:
        """Assert that the catalog is consistent. This scans every page, so use it only in tests."""
        inventories = {server: Inventory() for server in self.inventories}
        for page, entry in self.pages.items():
            name = name_in(page)
            assert list(entry.holders) == sorted(set(entry.holders))
            for server in entry.holders:
                assert (name, entry.version) not in self.inventories[server].strays
                assert (name, entry.version) not in self.inventories[server].disowned
                inventories[server].account(name, entry.version)
        for server, inventory in self.inventories.items():
            for name, version in inventory.strays:
                inventories[server].account(name, version)
            assert inventories[server].sums == inventory.sums
            assert inventories[server].count == inventory.count
        self.groups.check()
        self.expiries.check()
        visible = {name: entry for name, entry in self.pages.items() if not is_kept(name)}
        kept_sizes = {name: entry.size for name, entry in self.pages.items() if is_kept(name)}
        tenants = Tenants()
        for name, entry in visible.items():
            tenants.add(entry.record(name))
        for name, size_bytes in kept_sizes.items():
            tenants.count_kept(name_in(name), self.pages[name].version, size_bytes, 1)
        tenants.recount_inherited(self._kept_in)
        self.tenants.check(tenants)
        self.history.check({name: entry.version for name, entry in visible.items()}, set(kept_sizes))
        assert (self.kept_versions, self.kept_bytes) == (len(kept_sizes), sum(kept_sizes.values()))
        assert self.expiries.by_name == {name: e.expires for name, e in visible.items() if e.expires}
        if self._order is not None:
            self._order.check()
        kept = {name: name for name in self.packed}
        for key, group in self.groups.items():
            entries = [self.pages[name] for name in self.groups.names(key)]
            assert all((it.copies, it.holders) == (max(0, key.copies), key.holders) for it in entries)
            assert all(kept[name] is name for name in self.groups.names(key)), "name is stored twice"
            assert group.size_bytes == sum(entry.size for entry in entries)
        assert sum(group.pages for group in self.groups.values()) == len(self.packed)
        assert sum(entry.size for entry in visible.values()) == self.bytes_visible
