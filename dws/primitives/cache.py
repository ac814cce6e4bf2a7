"""The in-memory cache of an HTTP or S3 process: typed sections that share one memory budget.

Eviction follows S3-FIFO (Yang et al., SOSP 2023). A new entry starts in a probation queue, and moves to the
main queue only if it is read again. A scan through rarely wanted pages therefore passes through the probation
queue without evicting popular entries. A hit only increments a counter.

Page content and metadata have separate queues, and the larger group gives way. A route takes a fraction of a
body's memory but is as expensive to get again, so a stream of bodies must not push the routes out.

The cache knows nothing about freshness. An entry is either keyed by content, so that it never changes, or it
carries the lookups that it was made from, which its reader checks (see dws/client/lease.py).
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Final, Generic, TypeVar

from msgspec import Struct

#: The memory that an entry takes besides its key and value, including the record of its eviction.
ENTRY_BYTES: Final = 400
#: The probation queue's share of its group. It also holds the chunks that downloads read ahead.
_PROBATION_SHARE: Final = 0.25
#: The share of the budget that may be pinned, so that slow clients cannot displace everything else.
_PINNED_SHARE: Final = 0.5
#: The reads that promote an entry from probation. One is too few: every prefetched chunk is read once.
_PROMOTION_HITS: Final = 2
#: The most passes through the main queue that an entry survives without a further read.
_PASSES_MAX: Final = 3

Key = TypeVar("Key", bound=Hashable)
Value = TypeVar("Value")


class _Entry(Struct, eq=False, gc=False):
    """The bookkeeping of one cached value. `remove` deletes `key` from its section."""

    remove: Callable[..., object]
    key: Hashable
    queues: "_Queues"
    size_bytes: int = 0
    hits: int = 0
    pins: int = 0
    is_main: bool = False


class _ValueEntry(_Entry, Generic[Value], eq=False, gc=False):
    value: Value | None = None


class _Queues:
    """The eviction order of a group of unpinned entries."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self._probation_bytes = 0
        self._probation: OrderedDict[_Entry, None] = OrderedDict()
        self._main: OrderedDict[_Entry, None] = OrderedDict()
        self._ghosts: OrderedDict[int, bool] = OrderedDict()
        """The hashes of the keys last evicted from probation. If such a key returns, it skips probation."""

    def add(self, entry: _Entry) -> None:
        if self._ghosts and not entry.is_main:
            entry.is_main = self._ghosts.pop(hash(entry.key), False)
        (self._main if entry.is_main else self._probation)[entry] = None
        self.count(entry, entry.size_bytes)

    def remove(self, entry: _Entry) -> None:
        del (self._main if entry.is_main else self._probation)[entry]
        self.count(entry, -entry.size_bytes)

    def count(self, entry: _Entry, size_bytes: int) -> None:
        self.size_bytes += size_bytes
        if not entry.is_main:
            self._probation_bytes += size_bytes

    def pop(self) -> _Entry:
        """Remove and return the entry to evict next. There must be one."""
        while True:
            is_probation_full = self._probation_bytes > self.size_bytes * _PROBATION_SHARE
            entry = self._advance_probation() if is_probation_full else self._advance_main()
            if entry is not None:
                self.size_bytes -= entry.size_bytes
                return entry

    def _advance_probation(self) -> _Entry | None:
        entry, _ = self._probation.popitem(last=False)
        self._probation_bytes -= entry.size_bytes
        if entry.hits >= _PROMOTION_HITS:
            entry.hits, entry.is_main = 1, True
            self._main[entry] = None
            return None
        self._ghosts[hash(entry.key)] = True
        while len(self._ghosts) > len(self._probation) + len(self._main):
            self._ghosts.popitem(last=False)
        return entry

    def _advance_main(self) -> _Entry | None:
        entry, _ = self._main.popitem(last=False)
        if not entry.hits:
            return entry
        entry.hits = min(entry.hits, _PASSES_MAX) - 1
        self._main[entry] = None
        return None


class Cache:
    """The memory budget and the eviction order that several sections share. Use it from one thread."""

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.used_bytes = 0
        self._pinned_bytes = 0
        self._content, self._metadata = _Queues(), _Queues()

    def split_off(self, share: float) -> "Cache":
        """Move a share of the budget to a new cache, whose entries this one's traffic cannot evict."""
        part_bytes = int(self.limit_bytes * share)
        self.limit_bytes -= part_bytes
        return Cache(part_bytes)

    def can_pin(self, size_bytes: int) -> bool:
        return self._pinned_bytes + size_bytes + ENTRY_BYTES <= self.limit_bytes * _PINNED_SHARE

    def _add(self, entry: _Entry) -> None:
        """Count an entry and queue it for eviction, unless it is pinned. Then enforce the budget."""
        self.used_bytes += entry.size_bytes
        if entry.pins:
            self._pinned_bytes += entry.size_bytes
        else:
            entry.queues.add(entry)
        if self.used_bytes > self.limit_bytes:
            self._evict()

    def _grow(self, entry: _Entry, size_bytes: int) -> None:
        entry.size_bytes += size_bytes
        self.used_bytes += size_bytes
        if entry.pins:
            self._pinned_bytes += size_bytes
        else:
            entry.queues.count(entry, size_bytes)
        if self.used_bytes > self.limit_bytes:
            self._evict()

    def _evict(self) -> None:
        content, metadata = self._content, self._metadata
        while self.used_bytes > self.limit_bytes and (content.size_bytes or metadata.size_bytes):
            entry = (content if content.size_bytes > metadata.size_bytes else metadata).pop()
            self.used_bytes -= entry.size_bytes
            entry.remove(entry.key)

    def _subtract(self, entry: _Entry) -> None:
        """Undo `_add`, so that the entry can be changed or dropped."""
        self.used_bytes -= entry.size_bytes
        if entry.pins:
            self._pinned_bytes -= entry.size_bytes
        else:
            entry.queues.remove(entry)


class Section(Generic[Key, Value]):
    """One kind of cached values, such as page bodies by digest. Sizes include the key and the value."""

    def __init__(self, cache: Cache, *, is_content: bool = False) -> None:
        self._cache = cache
        self._queues = cache._content if is_content else cache._metadata
        self._entries: dict[Key, _ValueEntry[Value]] = {}
        self._remove = self._entries.pop

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, key: Key) -> bool:
        """Return True if a value is cached. Unlike `get`, this does not count as a read."""
        return key in self._entries and self._entries[key].value is not None

    def get(self, key: Key) -> Value | None:
        entry = self._entries.get(key)
        if entry is None:
            return None
        entry.hits += 1
        return entry.value

    def put(self, key: Key, value: Value, size_bytes: int) -> None:
        """Store or replace a value. A replacement inherits the popularity of the old value."""
        entry = self._take(key)
        entry.value, entry.size_bytes = value, size_bytes + ENTRY_BYTES
        self._cache._add(entry)

    def grow(self, key: Key, size_bytes: int) -> None:
        """Count memory that a cached value has gained. Does nothing if the value was evicted."""
        if (entry := self._entries.get(key)) is not None:
            self._cache._grow(entry, size_bytes)

    def drop(self, key: Key) -> None:
        """Remove a value that is not pinned."""
        if (entry := self._entries.pop(key, None)) is not None:
            self._cache._subtract(entry)

    def clear(self) -> None:
        """Remove all values. None may be pinned."""
        for key in list(self._entries):
            self.drop(key)

    def can_pin(self, key: Key, size_bytes: int) -> bool:
        """Return True if the key is pinned already, or if the budget has room for one more pinned value."""
        return (key in self._entries and self._entries[key].pins > 0) or self._cache.can_pin(size_bytes)

    @contextmanager
    def pinned(self, key: Key, size_bytes: int) -> Iterator[None]:
        """Keep a value from being evicted while it is in use, since that would not free its memory.

        If the value is not cached yet, `size_bytes` is reserved for it. Check `can_pin` first.
        """
        entry = self._take(key)
        entry.pins += 1
        entry.size_bytes = entry.size_bytes or size_bytes + ENTRY_BYTES
        self._cache._add(entry)
        try:
            yield
        finally:
            self._cache._subtract(entry)
            entry.pins -= 1
            if entry.pins or entry.value is not None:
                self._cache._add(entry)
            else:
                del self._entries[key]

    def _take(self, key: Key) -> _ValueEntry[Value]:
        """Return the key's entry, new or existing, uncounted. The caller must add it to the cache again."""
        entry = self._entries.get(key)
        if entry is None:
            entry = self._entries[key] = _ValueEntry(self._remove, key, self._queues)
        else:
            self._cache._subtract(entry)
        return entry
