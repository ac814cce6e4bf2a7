"""The index of a page store: a checkpoint in LMDB, plus newer updates in memory.

A transaction is durable in the append-only segment files before it reaches the index. A checkpoint writes
many transactions to LMDB at once, with the position in those files that they reach. LMDB is therefore always
consistent, and recovery replays the files from that position.

Readers check memory first, then LMDB. Updates leave memory only after they are in LMDB, and `PendingIndex` is
replaced rather than cleared, so a reader that holds the old one misses nothing.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

import lmdb

from dws.protocol.limits import INLINE_MAX_BYTES, MIB
from dws.protocol.messages import Record, decode_record
from dws.protocol.names import MASK_64, bucket_of, record_hash
from dws.stores.pages.page_tables import PageTables, StoreState, change_key, inline_key, page_key_of
from dws.stores.pages.segments import unpack_extent

#: The number of changes kept for reports. A balancer that is further behind compares buckets instead.
LOG_MAX_CHANGES: Final = 1024
#: The oldest changes are trimmed in groups. Trimming one per commit cost two more LMDB page writes each time.
_TRIM_CHANGES: Final = 64
# A change of 1,000 pages with the longest names takes 1.4 MiB, so the log also needs a size limit.
LOG_MAX_BYTES: Final = 64 * MIB
#: The approximate size of one page's metadata in a frame.
METADATA_BYTES: Final = 200

#: Updated values by key. None marks a deleted key.
Layer = dict[bytes, bytes | None]


class PendingIndex:
    """Page index updates that are in memory but not yet written to LMDB, with one dict per LMDB table."""

    __slots__ = ("changes", "inline", "lists", "places", "records")

    def __init__(self) -> None:
        self.records: Layer = {}
        self.places: Layer = {}
        self.inline: Layer = {}
        self.lists: Layer = {}
        self.changes: Layer = {}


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
    #: The sizes of the log's entries since the store was opened. LMDB gives a value's size only after reading
    #: all of the value, block by block, and an entry that is old enough to trim is rarely in the cache.
    log_sizes: tuple[int, ...] = ()


class Edits:
    """The page index updates of one transaction. Other readers see them only after `merge` is called."""

    def __init__(
        self, tables: PageTables, txn: "lmdb.Transaction[bytes]", pending: PendingIndex,
        counters: IndexCounters, live: LiveBytes,
    ) -> None:  # fmt: skip
        state, self._oldest, log_sizes = counters
        self._log_sizes = list(log_sizes)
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

    def get(self, table: str, key: bytes) -> bytes | None:
        for layers in (self._mine, self._pending):
            layer: Layer = getattr(layers, table)
            if key in layer:
                return layer[key]
        found: bytes | None = self.txn.get(key, db=getattr(self.tables, table))
        return found

    def record(self, key: bytes) -> Record | None:
        raw = self.get("records", key)
        return None if raw is None else decode_record(raw)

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

    def add(self, key: bytes, record: Record, encoded: bytes, location: bytes) -> None:
        """Add a page to the index."""
        self._mine.records[key] = encoded
        if record.size > INLINE_MAX_BYTES:
            self._mine.lists[key] = location  # the chunk digests of a large page
        else:
            self._set_extent(inline_key(key), location)  # the segment, offset and size of a small page
        self._count(key, record, 1)

    def drop(self, key: bytes) -> Record | None:
        """Delete a page and return its record, or None if it does not exist."""
        record = self.record(key)
        if record is None:
            return None
        self._mine.records[key] = None
        if record.size > INLINE_MAX_BYTES:
            self._mine.lists[key] = None
        else:
            self._clear_extent(inline_key(key))
        self._count(key, record, -1)
        return record

    def move(self, key: bytes, extent: bytes) -> None:
        """Record that compaction moved a small page's content to `extent` (segment file, offset, size)."""
        self._clear_extent(key)
        self._set_extent(key, extent)

    def log(self, encoded: bytes) -> None:
        """Append an encoded entry to the store's log of added and deleted pages."""
        self.number += 1
        self._mine.changes[change_key(self.number)] = encoded
        self._log_bytes += len(encoded)
        self._log_sizes.append(len(encoded))

    def _set_extent(self, key: bytes, extent: bytes) -> None:
        segment, _, size = unpack_extent(extent)
        self._mine.places[key] = extent
        self._growth[segment] = self._growth.get(segment, 0) + METADATA_BYTES + size

    def _clear_extent(self, key: bytes) -> None:
        extent = self.get("places", key)
        if extent is None:
            self._mine.inline[key] = None
            return
        segment, _, size = unpack_extent(extent)
        self._mine.places[key] = None
        self._growth[segment] = self._growth.get(segment, 0) - METADATA_BYTES - size
        self.freed_bytes += size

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
        pending.inline.update(mine.inline)
        pending.lists.update(mine.lists)
        pending.changes.update(mine.changes)
        pending.records.update(mine.records)
        for segment, size in self._growth.items():
            self._live.add(segment, size)
        state = StoreState(self.number, self._pages, self._bytes, self._log_bytes, tuple(self._sums))
        return IndexCounters(state, self._oldest, tuple(self._log_sizes))

    def _trim_log(self) -> None:
        """Trim the log of added and deleted pages to its size limits, always keeping the newest entry."""
        kept = LOG_MAX_CHANGES
        if self.number - self._oldest >= kept:
            kept -= _TRIM_CHANGES
        while self._oldest < self.number and (
            self.number - self._oldest >= kept or self._log_bytes > LOG_MAX_BYTES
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
