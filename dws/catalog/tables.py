"""The ordered tables from which the catalog works: stored rows, and an overlay of the changes since.

A checkpoint freezes the overlay, and another thread writes it to the stored rows. The frozen changes stay
readable until that write has ended, so a read gives the same result before, during and after it.
"""

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, Protocol

from msgspec import UNSET

from dws.errors import Unavailable
from dws.protocol.limits import MIB

Row = tuple[bytes, bytes]
#: New values by key. None stands for a deleted row.
Changes = Mapping[bytes, bytes | None]

#: An overlay of this size is due to be written.
OVERLAY_BYTES: Final = 4 * MIB
#: The size that a change counts in addition to its key and value. It limits the disk pages of a checkpoint.
_CHANGE_BYTES: Final = 256
#: A scan reads few rows at first, because most callers want only one.
_SCAN_MIN_ROWS: Final = 2
_SCAN_MAX_ROWS: Final = 128
#: With more new keys than this, sorting all keys is quicker than inserting each.
_INSERTED_MAX: Final = 64


class DamagedCatalog(Unavailable):
    """A stored row has failed its checksum, or is known to be missing."""


class Rows(Protocol):
    """Stored rows in the order of their keys. Both methods may wait for a disk, and raise DamagedCatalog."""

    def get(self, key: bytes) -> bytes | None: ...

    def read(self, start: bytes, end: bytes, limit: int) -> list[Row]:
        """Return the first `limit` rows whose keys are at least `start`, and below `end`."""


class WritableRows(Rows, Protocol):
    def write(self, changes: Changes) -> None: ...


def end_of(prefix: bytes) -> bytes:
    """Return the first key after all keys that start with `prefix`."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1])


def scan(rows: Rows, prefix: bytes, start: bytes = b"", end: bytes = b"") -> Iterator[Row]:
    """Yield the rows with a prefix. `start` and `end` limit the rest of their keys.

    The rows may change meanwhile. The scan reads ahead, so it may then yield rows as they were.
    """
    start, end, limit = prefix + start, prefix + end if end else end_of(prefix), _SCAN_MIN_ROWS
    while len(found := rows.read(start, end, limit)) == limit:
        yield from found
        start, limit = found[-1][0] + b"\0", min(8 * limit, _SCAN_MAX_ROWS)
    yield from found


class MemoryRows:
    """Rows in memory, for the simulator and for small catalogs."""

    def __init__(self, rows: Iterable[Row] = ()) -> None:
        self.values = dict(rows)
        self._keys = sorted(self.values)

    def get(self, key: bytes) -> bytes | None:
        return self.values.get(key)

    def read(self, start: bytes, end: bytes, limit: int) -> list[Row]:
        return [(key, self.values[key]) for key in _between(self._keys, start, end, limit)]

    def write(self, changes: Changes) -> None:
        values = self.values
        keys = self._keys + [key for key in changes if key not in values]
        for key, value in changes.items():
            if value is None:
                values.pop(key, None)
            else:
                values[key] = value
        self._keys = sorted(filter(values.__contains__, keys))


def _between(keys: list[bytes], start: bytes, end: bytes, limit: int) -> list[bytes]:
    first = bisect_left(keys, start)
    return keys[first : min(first + limit, bisect_left(keys, end, first))]


class Overlay:
    """Changes on top of other rows. Its keys are sorted only when a range is read."""

    def __init__(self, below: Rows) -> None:
        self.below = below
        self.changes: dict[bytes, bytes | None] = {}
        self.size_bytes = 0
        self._sorted: list[bytes] = []
        self._unsorted: list[bytes] = []

    def get(self, key: bytes) -> bytes | None:
        value = self.changes.get(key, UNSET)
        return self.below.get(key) if value is UNSET else value

    def put(self, key: bytes, value: bytes | None) -> None:
        """Set a row, or delete it if `value` is None."""
        if key not in self.changes:
            self._unsorted.append(key)
            self.size_bytes += _CHANGE_BYTES + len(key)
        if value:
            self.size_bytes += len(value)
        self.changes[key] = value

    def read(self, start: bytes, end: bytes, limit: int) -> list[Row]:
        if self._unsorted:
            self._sort()
        if bisect_left(self._sorted, start) == bisect_left(self._sorted, end):
            return self.below.read(start, end, limit)
        found: list[Row] = []
        count = limit
        while start < end and len(found) < limit:
            stored = self.below.read(start, end, count)
            # Both sources are complete only below this key.
            until = stored[-1][0] + b"\0" if len(stored) == count else end
            if changed := _between(self._sorted, start, until, count):
                until = changed[-1] + b"\0" if len(changed) == count else until
                merged = dict(stored) | {key: self.changes[key] for key in changed}
                stored = sorted([(key, it) for key, it in merged.items() if it is not None and key < until])
            found += stored
            start, count = until, min(4 * count, _SCAN_MAX_ROWS)
        return found[:limit]

    def _sort(self) -> None:
        if len(self._unsorted) > _INSERTED_MAX:
            self._sorted += self._unsorted
            self._sorted.sort()
        else:
            for key in self._unsorted:
                insort(self._sorted, key)
        self._unsorted = []


class Tables(Overlay):
    """The catalog's view of its rows. The owner must write the changes before they grow too large."""

    def __init__(self, stored: Rows) -> None:
        super().__init__(stored)
        self._stored = stored

    @property
    def is_frozen(self) -> bool:
        return self.below is not self._stored

    @property
    def is_full(self) -> bool:
        """True if work that can wait should change no more rows until the pending checkpoint is written."""
        return self.is_frozen and self.size_bytes >= OVERLAY_BYTES

    def freeze(self) -> Changes:
        """Return the changes for a checkpoint. Call `written` once the stored rows show them."""
        assert not self.is_frozen, "only one checkpoint can be in progress"
        frozen = Overlay(self._stored)
        frozen.changes, frozen._sorted, frozen._unsorted = self.changes, self._sorted, self._unsorted
        super().__init__(frozen)
        return frozen.changes

    def written(self) -> None:
        self.below = self._stored


class ScratchTables(Tables):
    """Tables that write their changes by themselves, at any point. They cannot be opened after a crash."""

    def __init__(self, stored: WritableRows) -> None:
        super().__init__(stored)
        self._write = stored.write

    def put(self, key: bytes, value: bytes | None) -> None:
        super().put(key, value)
        if self.size_bytes >= OVERLAY_BYTES:
            self.write_all()

    def write_all(self) -> None:
        self._write(self.freeze())
        self.written()
