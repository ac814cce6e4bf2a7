"""A list, a sort and a mapping for more items than fit in memory.

Large ones use unlinked temporary files, which close when their owner is freed. If the temporary directory is
nearly full or not writable, the items stay in memory, compressed, because a removal must work on a full disk.
A caller that names its own `directory` gets the OSError instead.
"""

import errno
import heapq
import logging
import os
import sys
import tempfile
import threading
import weakref
import zlib
from array import array
from bisect import bisect
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache, partial
from itertools import groupby, islice, pairwise
from operator import itemgetter
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final, Generic, TypeVar

from dws.primitives.grouping import grouped
from dws.primitives.packed_list import PackedList
from dws.protocol.limits import KIB, MIB
from dws.runtime.temporary_space import temporary_directory, usable_bytes

if TYPE_CHECKING:
    from _typeshed import SupportsRichComparison

_log = logging.getLogger("dws.client")

_BUFFER_BYTES: Final = 32 * KIB
#: The catalog may be on the same disk, and needs the last free space to record a removal.
_USABLE_MIN_BYTES: Final = 16 * MIB
_BLOCK_ITEMS: Final = 1000
#: A sort orders this many items in memory, as one run. A merge holds one block of each run.
_RUN_ITEMS: Final = 5000
_RUN_BLOCK_ITEMS: Final = 64
_MERGED_RUNS: Final = 64

_Item = TypeVar("_Item")


class SpilledList(PackedList[_Item]):
    """A PackedList that moves its blocks to a temporary file."""

    def __init__(
        self, block_type: type[list[_Item]], block_items: int = _BLOCK_ITEMS, *, directory: Path | None = None
    ) -> None:
        super().__init__(block_type, block_items)
        self._directory = directory
        self._file: IO[bytes] | None = None
        self._offsets = array("Q", [0])
        """The boundaries of the blocks in the file. The blocks in memory come after those."""
        self._position_lock = threading.Lock()
        self._can_spill = True

    def _add_block(self, block: bytes) -> None:
        super()._add_block(block)
        if self._can_spill and self.packed_bytes > _BUFFER_BYTES:
            try:
                self._spill()
            except OSError as error:
                if self._directory is not None:
                    raise
                self._can_spill = False
                _warn_once(error.strerror or str(error))

    def _spill(self) -> None:
        directory = self._directory or _default_directory()
        if not self._directory and usable_bytes(directory) < max(self._offsets[-1], _USABLE_MIN_BYTES):
            raise OSError(f"{directory} is nearly full")
        if self._file is None:
            self._file = tempfile.TemporaryFile(buffering=0, dir=directory)  # noqa: SIM115
            weakref.finalize(self, self._file.close)
        with self._position_lock:
            self._file.seek(self._offsets[-1])
            if self._file.write(b"".join(self._blocks)) != self.packed_bytes:
                raise OSError(errno.ENOSPC, f"{directory} is full")
        for block in self._blocks:
            self._offsets.append(self._offsets[-1] + len(block))
        self._blocks.clear()

    def _packed_block(self, number: int) -> bytes:
        spilled = len(self._offsets) - 1
        if self._file is None or number >= spilled:
            return self._blocks[number - spilled]
        with self._position_lock:
            self._file.seek(self._offsets[number])
            return self._file.read(self._offsets[number + 1] - self._offsets[number])


class UncompressedList(SpilledList[_Item]):
    """A SpilledList that saves time by compressing only the blocks that must stay in memory."""

    def _compress(self, encoded: bytes) -> bytes:
        return zlib.compress(encoded, 0) if self._can_spill else super()._compress(encoded)


def _default_directory() -> Path:
    if sys.platform == "win32":
        return Path(tempfile.gettempdir())
    # The container image sets this variable, because its root file system may be read-only.
    return Path(os.environ.get("SQLITE_TMPDIR") or temporary_directory())


@lru_cache(4)
def _warn_once(cause: str) -> None:
    _log.warning(
        "a long list stays in memory, because a temporary file cannot be written (%s); if memory is short,"
        " set TMPDIR to a directory with free space", cause,
    )  # fmt: skip


class Sorter(Generic[_Item]):
    """A stable external merge sort. Iterating it yields the items in order, or only the first `limit`.

    Only iterating merges the sorted runs, so adding an item never blocks an event loop for long.
    """

    def __init__(
        self, block_type: type[list[_Item]], key: Callable[[_Item], "SupportsRichComparison"],
        items: Iterable[_Item] = (), limit: int | None = None, *, directory: Path | None = None,
    ) -> None:  # fmt: skip
        self._key, self._limit = key, limit
        self._new_list = partial(SpilledList, block_type, _RUN_BLOCK_ITEMS, directory=directory)
        self._run_size, self._merged_runs = _RUN_ITEMS, _MERGED_RUNS
        self._newest: list[_Item] = []
        self._newest_size = 0
        self._stored: SpilledList[_Item] = self._new_list()
        self._boundaries = [0]
        """The indexes in `_stored` at which the sorted runs begin and end."""
        self.count = 0
        self.extend(items)

    def extend(self, items: Iterable[_Item], /) -> None:
        for item in items:
            self.add(item)

    def add(self, item: _Item) -> None:
        self.count += 1
        self._newest.append(item)
        self._newest_size += self._size_of(item)
        if self._newest_size >= self._run_size:
            self._add_run(sorted(self._newest, key=self._key))
            self._newest, self._newest_size = [], 0

    def _size_of(self, item: _Item) -> int:
        """Return how much of a run's size an item takes."""
        return 1

    def _add_run(self, items: Iterable[_Item]) -> None:
        self._stored.extend(islice(items, self._limit))
        self._boundaries.append(len(self._stored))

    def _runs(self) -> list[Iterator[_Item]]:
        return [self._stored.between(start, end) for start, end in pairwise(self._boundaries)]

    def __iter__(self) -> Iterator[_Item]:
        while len(runs := self._runs()) > self._merged_runs:
            self._stored, self._boundaries = self._new_list(), [0]
            for some in grouped(runs, self._merged_runs):
                self._add_run(heapq.merge(*some, key=self._key))
        return islice(heapq.merge(*runs, sorted(self._newest, key=self._key), key=self._key), self._limit)

    def distinct(self) -> Iterator[_Item]:
        """Yield the item that was added last for each key, in order."""
        return (deque(equal, 1)[0] for _, equal in groupby(self, self._key))

    def close(self) -> None:
        """Discard the items, which frees their disk space."""
        self._newest, self._stored, self._boundaries = [], self._new_list(), [0]


class SpilledMap(Mapping[str, _Item]):
    """A read-only mapping, sorted by key. Lookups are fast only if they come roughly in that order."""

    def __init__(self, block_type: type[list[tuple[str, _Item]]], pairs: Iterable[tuple[str, _Item]]) -> None:
        self._pairs = stored = SpilledList(block_type, _BLOCK_ITEMS)
        self._first_keys: list[str] = []
        for number, pair in enumerate(Sorter(block_type, itemgetter(0), pairs).distinct()):
            if number % _BLOCK_ITEMS == 0:
                self._first_keys.append(pair[0])
            stored.append(pair)
        self._block = lru_cache(2)(lambda number: dict(stored.block(number)))

    def __getitem__(self, key: str) -> _Item:
        if not (position := bisect(self._first_keys, key)):
            raise KeyError(key)
        return self._block(position - 1)[key]

    def __iter__(self) -> Iterator[str]:
        return (key for key, _ in self._pairs)

    def __len__(self) -> int:
        return len(self._pairs)


def spilled_set(members: Iterable[str]) -> Mapping[str, None]:
    """Return a SpilledMap with these keys, for membership tests."""
    return SpilledMap(list[tuple[str, None]], ((it, None) for it in members))


def difference(items: Iterable[str], others: Iterable[str]) -> SpilledList[str]:
    """Return the distinct items that are not among `others`, sorted. Both are always read to the end."""
    candidates, result = Sorter(list[str], str, items), SpilledList(list[str])
    if len(few := set(islice(candidates.distinct(), _RUN_ITEMS))) < _RUN_ITEMS:
        few.difference_update(others)  # This saves the sorting of `others`.
        return result.extend(sorted(few))
    excluded = spilled_set(others)
    return result.extend(it for it in candidates.distinct() if it not in excluded)
