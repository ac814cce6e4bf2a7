"""The index of a page store: what LMDB has of it, and what is newer, in memory.

What lives here: what a transaction changes and counts, and writing down what many of them changed. What must
not: bytes of pages, and what an operation means.

A transaction is durable in the segments before it is here. LMDB gets what many changed at once, together with
the position up to which it knows the segments: so it is always whole, and an opening reads on from there.

A reader looks into memory first and into LMDB after it. What is written down is in LMDB before memory
lets go of it, and `Newer` is replaced, never emptied: so no reader that took it misses anything.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

import lmdb

from dws.limits import INLINE_MAX_BYTES, MIB
from dws.messages import Record, decode_record
from dws.names import bucket_of, record_hash
from dws.stores.page_tables import State, Tables, change_key, inline_key, page_key_of
from dws.stores.segments import unpack_extent

LOG_MAX_CHANGES: Final = 1024
#: Forgotten together, when that is reached: to forget one with each commit made each write two pages more.
_FORGOTTEN_CHANGES: Final = 64
# A change of 1,000 pages with the longest names takes 1.4 MiB, so the count alone would bound little.
LOG_MAX_BYTES: Final = 64 * MIB
#: About what a frame tells of a page, beside its bytes.
TEXT_BYTES: Final = 200
_MASK_64: Final = (1 << 64) - 1

#: Values by key; None: deleted.
Layer = dict[bytes, bytes | None]


class Newer:
    """What LMDB does not have yet, by table."""

    __slots__ = ("changes", "inline", "lists", "places", "records")

    def __init__(self) -> None:
        self.records: Layer = {}
        self.places: Layer = {}
        self.inline: Layer = {}
        self.lists: Layer = {}
        self.changes: Layer = {}


class Live:
    """Bytes that are wanted, by segment: of each page its own, and TEXT_BYTES. For the writer thread, but
    for their sum."""

    def __init__(self, by_segment: dict[int, int]) -> None:
        self.by_segment = by_segment
        self.bytes = sum(by_segment.values())

    def add(self, segment: int, size: int) -> None:
        """More, or with a negative size less."""
        now = self.by_segment.get(segment, 0) + size
        self.by_segment[segment] = now
        self.bytes += size
        if not now:
            del self.by_segment[segment]


class Counted(NamedTuple):
    """oldest: the first change that is kept."""

    state: State
    oldest: int


class Edits:
    """What a transaction changes: it alone sees that, until `merge`."""

    def __init__(
        self, tables: Tables, txn: "lmdb.Transaction[bytes]", newer: Newer, counted: Counted, live: Live
    ) -> None:
        """txn: reads what was written down."""
        state, self._oldest = counted
        self.txn = txn
        self.tables = tables
        self._live = live
        self._growth: dict[int, int] = {}
        self._newer = newer
        self._mine = Newer()
        self.number = state.number
        self._pages = state.pages
        self._bytes = state.bytes
        self._log_bytes = state.log_bytes
        self._sums = list(state.sums)
        self.left_bytes = 0
        """Of pages whose bytes in the segments are wanted no more."""

    # -- reading ---------------------------------------------------------------------------

    def get(self, table: str, key: bytes) -> bytes | None:
        for layers in (self._mine, self._newer):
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
        """Those of these record keys that have a record."""
        known = [self._mine.records, self._newer.records]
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

    # -- changing --------------------------------------------------------------------------

    def add(self, key: bytes, record: Record, encoded: bytes, lies: bytes) -> None:
        """lies: the extent of its bytes, or of a larger page the list of its digests."""
        self._mine.records[key] = encoded
        if record.size > INLINE_MAX_BYTES:
            self._mine.lists[key] = lies
        else:
            self._settle(inline_key(key), lies)
        self._count(key, record, 1)

    def drop(self, key: bytes) -> Record | None:
        """The record that it had."""
        record = self.record(key)
        if record is None:
            return None
        self._mine.records[key] = None
        if record.size > INLINE_MAX_BYTES:
            self._mine.lists[key] = None
        else:
            self._leave(inline_key(key))
        self._count(key, record, -1)
        return record

    def move(self, key: bytes, extent: bytes) -> None:
        """The bytes of a small page lie there from now on."""
        self._leave(key)
        self._settle(key, extent)

    def log(self, encoded: bytes) -> None:
        """The next change."""
        self.number += 1
        self._mine.changes[change_key(self.number)] = encoded
        self._log_bytes += len(encoded)

    def _settle(self, key: bytes, extent: bytes) -> None:
        segment, _, size = unpack_extent(extent)
        self._mine.places[key] = extent
        self._growth[segment] = self._growth.get(segment, 0) + TEXT_BYTES + size

    def _leave(self, key: bytes) -> None:
        extent = self.get("places", key)
        if extent is None:
            self._mine.inline[key] = None
            return
        segment, _, size = unpack_extent(extent)
        self._mine.places[key] = None
        self._growth[segment] = self._growth.get(segment, 0) - TEXT_BYTES - size
        self.left_bytes += size

    def _count(self, key: bytes, record: Record, sign: int) -> None:
        bucket = bucket_of(record.version)
        change = sign * record_hash(page_key_of(key), record.version)
        self._sums[bucket] = (self._sums[bucket] + change) & _MASK_64
        self._pages += sign
        self._bytes += sign * record.size

    # -- the end ---------------------------------------------------------------------------

    def merge(self) -> Counted:
        """Let others see it: what is durable. Returns what holds from now on."""
        self._trim_log()
        mine, newer = self._mine, self._newer
        # One step after the other, for readers that do not wait: a record is there only while its bytes are.
        newer.records.update({key: None for key, value in mine.records.items() if value is None})
        newer.places.update(mine.places)
        newer.inline.update(mine.inline)
        newer.lists.update(mine.lists)
        newer.changes.update(mine.changes)
        newer.records.update(mine.records)
        for segment, size in self._growth.items():
            self._live.add(segment, size)
        state = State(self.number, self._pages, self._bytes, self._log_bytes, tuple(self._sums))
        return Counted(state, self._oldest)

    def _trim_log(self) -> None:
        """Forget the oldest changes beyond the log's bounds; the newest always stays."""
        kept = LOG_MAX_CHANGES
        if self.number - self._oldest >= kept:
            kept -= _FORGOTTEN_CHANGES
        while self._oldest < self.number and (
            self.number - self._oldest >= kept or self._log_bytes > LOG_MAX_BYTES
        ):
            key = change_key(self._oldest)
            self._log_bytes -= len(self.get("changes", key) or b"")
            self._mine.changes[key] = None
            self._oldest += 1


def write_down(environment: lmdb.Environment, tables: Tables, newer: Newer, meta: dict[bytes, bytes]) -> None:
    """Have LMDB know all of it, durably, and what else is known of the store. Raises lmdb.Error."""
    with environment.begin(write=True) as txn:
        for name in Newer.__slots__:
            layer: Layer = getattr(newer, name)
            # In the order of keys the cursor finds most keys on the leaf where it stands.
            cursor = txn.cursor(db=getattr(tables, name))
            cursor.putmulti(sorted((key, value) for key, value in layer.items() if value is not None))
            for key in sorted(key for key, value in layer.items() if value is None):
                if cursor.set_key(key):
                    cursor.delete()
        for key, value in meta.items():
            txn.put(key, value, db=tables.meta)
