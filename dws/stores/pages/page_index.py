"""The index of a page store: a checkpoint in LMDB, plus newer updates in memory.

A transaction is durable in the append-only segment files before it reaches the index. A checkpoint writes
many transactions to LMDB at once, with the position in those files that they reach. LMDB is therefore always
consistent, and recovery replays the files from that position.

Readers check memory first, then LMDB. Updates leave memory only after they are in LMDB, and `PendingIndex` is
replaced rather than cleared, so a reader that holds the old one misses nothing.
"""

from array import array
from collections.abc import Iterable, Iterator
from copy import copy
from typing import Final, NamedTuple

import lmdb

from dws.protocol.limits import GET_MAX_BYTES, INLINE_MAX_BYTES, MIB
from dws.protocol.messages import Record
from dws.protocol.names import MASK_64, MULTIPART_PARTS, RESERVED_PREFIX, bucket_of, record_hash
from dws.protocol.releases import METADATA_TYPE, is_blob, is_state
from dws.stores.pages.page_tables import (
    IndexDamaged,
    PageRows,
    PageTables,
    StoreState,
    change_key,
    has_digest,
    inline_key,
    page_key_of,
    read_rows,
    with_checksum,
)
from dws.stores.pages.segments import EXTENT_BYTES, POSITION_BYTES, pack_extent, unpack_extent

#: The number of changes kept for reports. A balancer that is further behind compares buckets instead.
LOG_MAX_CHANGES: Final = 1024
#: The oldest changes are trimmed in groups. Trimming one per commit cost two more LMDB page writes each time.
_TRIM_CHANGES: Final = 64
# A change of 1,000 pages with the longest names takes 1.4 MiB, so the log also needs a size limit.
LOG_MAX_BYTES: Final = 64 * MIB
#: Above this size, the log is not larger than the store's records, which are then cheaper to compare.
_LOG_MIN_BYTES: Final = 2 * MIB
#: The approximate size of one page's metadata in a legacy frame.
METADATA_BYTES: Final = 200
#: The overhead of a moved page in a frame, beyond its content, its record and its chunk digests.
_OVERHEAD_BYTES: Final = 48
#: The names of all of dws's own pages contain this.
OWN_MARK: Final = RESERVED_PREFIX.rstrip("/")

#: Updated values by key. None marks a deleted key.
Layer = dict[bytes, bytes | None]


def needs_second_copy(record: Record) -> bool:
    """Return True for dws's own pages, whose loss would cost a whole site or the cluster's configuration."""
    name = record.name
    if OWN_MARK not in name or record.size > GET_MAX_BYTES or name.startswith(MULTIPART_PARTS):
        return False
    is_manifest = is_blob(name) and record.content_type == METADATA_TYPE
    return is_manifest or is_state(name) or name.startswith(RESERVED_PREFIX)


def occupied_bytes(rows: PageRows) -> int:
    """Return the bytes that a page's content and metadata occupy in its segment."""
    size = unpack_extent(rows.place)[2]
    if len(rows.place) == EXTENT_BYTES:
        return size + METADATA_BYTES
    return size + len(rows.encoded) + len(rows.digests) + _OVERHEAD_BYTES


class PendingIndex:
    """Page index updates that are in memory but not yet written to LMDB, with one dict per LMDB table."""

    __slots__ = ("changes", "homes", "inline", "lists", "places", "records", "tombstones")

    def __init__(self) -> None:
        self.records: Layer = {}
        self.places: Layer = {}
        self.inline: Layer = {}
        self.lists: Layer = {}
        self.changes: Layer = {}
        self.homes: Layer = {}
        self.tombstones: Layer = {}


class IndexView(PendingIndex):
    """Pending updates with the LMDB file below them. A reader that holds one never mixes two files."""

    __slots__ = ("environment", "tables")

    def __init__(self, environment: lmdb.Environment, tables: PageTables) -> None:
        super().__init__()
        self.environment = environment
        self.tables = tables

    def over(self, environment: lmdb.Environment, tables: PageTables) -> "IndexView":
        """Return the same updates on top of another file."""
        view = copy(self)
        view.environment, view.tables = environment, tables
        return view

    def written_rows(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the database and key of each row that the checkpoint of these updates has written."""
        for name in PendingIndex.__slots__:
            yield from ((name.encode(), key) for key in getattr(self, name))
        with self.environment.begin(db=self.tables.meta) as txn:
            yield from ((b"meta", key) for key, _ in txn.cursor())


class LiveBytes:
    """The bytes that undeleted pages occupy in each segment file, including an estimate for their metadata.
    Only the total, `bytes`, may be read outside the writer thread."""

    def __init__(self, by_segment: dict[int, int]) -> None:
        self.by_segment = by_segment
        self.bytes = sum(by_segment.values())

    def add(self, segment: int, size: int) -> None:
        """Adjust the count of bytes in use in a segment file by `size`, which may be negative."""
        now = self.by_segment.get(segment, 0) + size
        self.by_segment[segment] = now
        self.bytes += size
        if not now:
            del self.by_segment[segment]


class IndexCounters(NamedTuple):
    """A page store's counters, and the oldest entry number in its log of added and deleted pages."""

    state: StoreState
    oldest: int
    #: The packed sizes of the log's entries since the store was opened. LMDB gives a value's size only after
    #: reading all of the value, and an entry that is old enough to trim is rarely in the cache.
    log_sizes: bytes = b""


class Edits:
    """The page index updates of one transaction. Other readers see them only after `merge` is called."""

    def __init__(
        self, tables: PageTables, txn: "lmdb.Transaction[bytes]", pending: PendingIndex,
        counters: IndexCounters, live: LiveBytes,
    ) -> None:  # fmt: skip
        state, self._oldest, log_sizes = counters
        self._log_sizes = array("I", log_sizes)
        # Used only to read the part of the index that is in LMDB.
        self.txn = txn
        self.tables = tables
        self._live = live
        self._growth: dict[int, int] = {}
        self._pending = pending
        self._mine = PendingIndex()
        self.number = state.number
        self._pages = state.pages
        self._bytes = state.bytes
        self._log_bytes = state.log_bytes
        self._sums = list(state.sums)
        self.freed_bytes = 0
        """The bytes in segment files that this transaction left unused, by deleting or moving pages."""
        self.copied_bytes = 0  # of the second copies that this transaction added
        self.vacated: list[bytes] = []
        """A tombstone for the old location of each page that this transaction deleted or moved."""

    def get(self, table: str, key: bytes) -> bytes | None:
        for layers in (self._mine, self._pending):
            layer: Layer = getattr(layers, table)
            if key in layer:
                return layer[key]
        found: bytes | None = self.txn.get(key, db=getattr(self.tables, table))
        return found

    def rows(self, key: bytes) -> PageRows | None:
        """Return a page's verified rows, or None if the page does not exist. Raises IndexDamaged."""
        rows = read_rows(self.get, key)
        if rows and rows.place and not self.live_in(unpack_extent(rows.place)[0]):
            raise IndexDamaged(f"the place of {rows.record.name!r} is in an unused segment")
        return rows

    def second_copy(self, key: bytes, record: Record) -> bytes | None:
        """Return a page's content from the index, if it is there and intact."""
        data = self.get("inline", inline_key(key)) if needs_second_copy(record) else None
        return data if data is not None and has_digest(data, record) else None

    def keep_second_copy(self, key: bytes, record: Record, data: bytes | memoryview | None) -> None:
        if data is not None and has_digest(data, record):
            self._mine.inline[inline_key(key)] = bytes(data)
            self.copied_bytes += len(data)

    def keep_tombstones(self, segment: int, offset: int, tombstones: bytes) -> None:
        """Copy the tombstones of the frame at this position, so that they can outlive its segment."""
        if tombstones:
            key = pack_extent(segment, offset, 0)
            self._mine.tombstones[key] = with_checksum(tombstones, key)

    def live_in(self, segment: int) -> int:
        return self._live.by_segment.get(segment, 0) + self._growth.get(segment, 0)

    def held(self, keys: Iterable[bytes]) -> set[bytes]:
        """Return those of the given index keys whose pages are stored."""
        known = [self._mine.records, self._pending.records]
        written, found = [], set()
        for key in keys:
            for layer in known:
                if key in layer:
                    if layer[key] is not None:
                        found.add(key)
                    break
            else:
                written.append(key)
        found.update(key for key, _ in self.txn.cursor(db=self.tables.records).getmulti(written))
        return found

    def add(self, key: bytes, record: Record, encoded: bytes, extent: bytes, digests: bytes = b"") -> None:
        """Add a page to the index. A large page has an empty extent, and may have chunk digests."""
        self._mine.records[key] = encoded
        if record.size > INLINE_MAX_BYTES:
            self._mine.lists[key] = digests
        self._occupy(key, record, encoded + digests, extent)
        self._count(key, record, 1)

    def drop(self, key: bytes) -> Record | None:
        """Delete a page and return its record, or None if it does not exist."""
        if (rows := self.rows(key)) is None:
            return None
        record = rows.record
        self._mine.records[key] = None
        if record.size > INLINE_MAX_BYTES:
            self._mine.lists[key] = self._mine.homes[inline_key(key)] = None
        else:
            self._mine.places[inline_key(key)] = None
        if OWN_MARK in record.name:
            self._mine.inline[inline_key(key)] = None
        self._vacate(key, rows)
        self._count(key, record, -1)
        return record

    def move(self, key: bytes, extent: bytes, rows: PageRows | None = None) -> None:
        """Record that compaction moved a page to `extent` (segment file, offset, size)."""
        if rows := rows or self.rows(key):
            self._vacate(key, rows)
            self._occupy(key, rows.record, rows.encoded + rows.digests, extent)

    def skip_to(self, number: int) -> None:
        """Continue after change `number`. If changes are missing, empty the log, which must have no gaps."""
        if number != self.number:
            self._mine.changes |= dict.fromkeys(map(change_key, range(self._oldest, self.number + 1)))
            self.number, self._oldest, self._log_bytes, self._log_sizes = number, number + 1, 0, array("I")

    def log(self, encoded: bytes) -> None:
        """Append an encoded entry to the store's log of added and deleted pages."""
        self.number += 1
        self._mine.changes[change_key(self.number)] = encoded
        self._log_bytes += len(encoded)
        self._log_sizes.append(len(encoded))

    def _occupy(self, key: bytes, record: Record, metadata: bytes, extent: bytes) -> None:
        segment, _, size = unpack_extent(extent)
        layer = self._mine.homes if record.size > INLINE_MAX_BYTES else self._mine.places
        layer[inline_key(key)] = with_checksum(extent, key + metadata)
        self._growth[segment] = self._growth.get(segment, 0) + size + len(metadata) + _OVERHEAD_BYTES

    def _vacate(self, key: bytes, rows: PageRows) -> None:
        if not rows.place:
            self._mine.inline[inline_key(key)] = None
            return
        segment, _, size = unpack_extent(rows.place)
        self._growth[segment] = self._growth.get(segment, 0) - occupied_bytes(rows)
        self.freed_bytes += size
        self.vacated.append(rows.place[:POSITION_BYTES] + inline_key(key))

    def _count(self, key: bytes, record: Record, sign: int) -> None:
        bucket = bucket_of(record.version)
        change = sign * record_hash(page_key_of(key), record.version)
        self._sums[bucket] = (self._sums[bucket] + change) & MASK_64
        self._pages += sign
        self._bytes += sign * record.size

    def merge(self) -> IndexCounters:
        """Make this transaction's index updates visible to readers, and return the store's new counters. Call
        this only once the transaction is durable."""
        self._trim_log()
        mine, pending = self._mine, self._pending
        # The order matters to lock-free readers: a record must be visible only while its content is.
        pending.records.update({key: None for key, value in mine.records.items() if value is None})
        pending.places.update(mine.places)
        pending.homes.update(mine.homes)
        pending.tombstones.update(mine.tombstones)
        pending.inline.update(mine.inline)
        pending.lists.update(mine.lists)
        pending.changes.update(mine.changes)
        pending.records.update(mine.records)
        for segment, size in self._growth.items():
            self._live.add(segment, size)
        state = StoreState(self.number, self._pages, self._bytes, self._log_bytes, tuple(self._sums))
        return IndexCounters(state, self._oldest, self._log_sizes.tobytes())

    def _trim_log(self) -> None:
        """Trim the log of added and deleted pages to its size limits, always keeping the newest entry."""
        kept = LOG_MAX_CHANGES
        if self.number - self._oldest >= kept:
            kept -= _TRIM_CHANGES
        max_bytes = min(LOG_MAX_BYTES, _LOG_MIN_BYTES + self._pages * METADATA_BYTES)
        while self._oldest < self.number and (
            self.number - self._oldest >= kept or self._log_bytes > max_bytes
        ):
            key = change_key(self._oldest)
            is_known = len(self._log_sizes) > self.number - self._oldest
            self._log_bytes -= self._log_sizes.pop(0) if is_known else len(self.get("changes", key) or b"")
            self._mine.changes[key] = None
            self._oldest += 1


def write_index(
    environment: lmdb.Environment, tables: PageTables, pending: PendingIndex, meta: dict[bytes, bytes]
) -> None:
    """Durably write the page index's in-memory updates to LMDB, and `meta` to its table of store-wide values.
    Raises lmdb.Error."""
    with environment.begin(write=True) as txn:
        for name in PendingIndex.__slots__:
            layer: Layer = getattr(pending, name)
            # With sorted keys, the cursor is usually already on the right B-tree leaf.
            cursor = txn.cursor(db=getattr(tables, name))
            cursor.putmulti(sorted((key, value) for key, value in layer.items() if value is not None))
            for key in sorted(key for key, value in layer.items() if value is None):
                if cursor.set_key(key):
                    cursor.delete()
        for key, value in meta.items():
            txn.put(key, value, db=tables.meta)
