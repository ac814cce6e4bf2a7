"""A sorted index of page names for listings, maintained in small steps.

Names are kept in sorted blocks, which are found by binary search. Python sorts strings by code point, which
matches UTF-8 byte order. An added or removed name goes into its block's buffer, and the block is rebuilt when
the buffer reaches half the block's size. A step therefore takes the same time for any number of names. A
buffered name only marks a change: the catalog says whether it exists.

Blocks are tuples and the buffer lists are reused, because Python's garbage collector repeatedly scans every
item of a list unless the list already existed at `gc.freeze()`.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Container, Iterable
from itertools import islice
from typing import Final

from dws.balancer.metadata.current_pages import AFTER_FOLDER

#: The page names indexed per step, if no sorted block of names is rebuilt. Lookups are served between steps.
STEP: Final = 250
#: The cost of rebuilding one sorted block of names, as a multiple of the cost of queueing one name.
_RENEWAL: Final = 300
#: A sorted block of names is split above _MANY names, and merged into the previous block below _FEW.
_MANY: Final = 2048
_FEW: Final = 512
#: The number of block rebuilds after which one step of a folder listing returns.
_RENEWALS: Final = 4


class NameIndex:
    """A sorted index of page names, used for listings.

    Args:
        pages: The names that exist at any time.
        names: The names that exist now, sorted.
    """

    def __init__(self, pages: Container[str], names: Iterable[str]) -> None:
        self._pages = pages
        remaining = iter(names)
        self._blocks: list[tuple[str, ...]] = [()]
        while block := tuple(islice(remaining, _MANY // 2)):
            if len(block) < _FEW or not self._blocks[-1]:
                self._blocks[-1] += block
            else:
                self._blocks.append(block)
        self._buffers: list[list[str]] = [[] for _ in self._blocks]
        self._firsts = ["", *(block[0] for block in self._blocks[1:])]
        """The lower bound of each sorted block of names. All names in the previous block sort before it."""
        self._needs_check = [False] * len(self._blocks)
        """For each block of names, True if its pending changes may include removals or duplicates."""
        self._noted: deque[str] = deque()
        self._are_new: deque[bool] = deque()
        """For each queued name, True if the page is new. Queueing pairs instead would trigger Python's GC."""

    def note(self, name: str, is_new: bool) -> None:
        """Queue an added or removed page for indexing. Pass the catalog's `str` object to avoid a copy."""
        self._noted.append(name)
        self._are_new.append(is_new)
        if len(self._noted) % STEP == 0:
            self.work()

    def work(self) -> bool:
        """Do one step of indexing. Return True if the index is up to date with the catalog."""
        left = STEP
        while self._noted:
            if left <= 0:
                return False
            left -= self._buffer(self._noted.popleft(), self._are_new.popleft())
        return True

    def _buffer(self, name: str, is_new: bool) -> int:
        """Buffer a name for its sorted block, and merge a full buffer. Return the cost (at least 1)."""
        at = bisect_right(self._firsts, name) - 1
        buffer = self._buffers[at]
        buffer.append(name)
        if not is_new:
            self._needs_check[at] = True
        if len(buffer) < _buffer_limit(self._blocks[at]):
            return 1
        self._rebuild(at)
        return _RENEWAL

    def _names(self, at: int) -> tuple[str, ...] | list[str]:
        """Return the sorted page names of index block `at`, with buffered additions and removals applied."""
        if not self._buffers[at]:
            return self._blocks[at]
        buffer = self._buffers[at][::-1]
        if self._needs_check[at]:
            changed = set(buffer)
            names = [name for name in buffer if name in self._pages]
            names += [name for name in self._blocks[at] if name not in changed]
        else:
            names = [*buffer, *self._blocks[at]]
        names.sort()
        # If a name was removed and added again, the first object is the newest, which the catalog also holds.
        return list(dict.fromkeys(names))

    def _rebuild(self, at: int) -> None:
        names = self._names(at)
        if len(names) < _FEW and at:
            names = [*self._names(at - 1), *names]
            del self._blocks[at], self._buffers[at], self._needs_check[at], self._firsts[at]
            at -= 1
        if len(names) > _MANY:
            half = len(names) // 2
            self._blocks.insert(at + 1, tuple(names[half:]))
            self._buffers.insert(at + 1, [])
            self._needs_check.insert(at + 1, False)
            self._firsts.insert(at + 1, names[half])
            names = names[:half]
        self._blocks[at] = tuple(names)
        self._buffers[at].clear()
        self._needs_check[at] = False

    def names_from(self, prefix: str, after: str, limit: int) -> tuple[list[str], bool]:
        """Return sorted names that start with `prefix` and follow `after`, and whether there are more. Call
        this only after `work` has returned True."""
        find, start = (bisect_right, after) if after >= prefix else (bisect_left, prefix)
        found: list[str] = []
        for at in range(bisect_right(self._firsts, start) - 1, len(self._blocks)):
            names = self._names(at)
            first = 0 if found else find(names, start)
            for name in names[first : first + limit + 1 - len(found)]:
                if not name.startswith(prefix):
                    return found, False
                found.append(name)
            if len(found) > limit:
                return found[:limit], True
        return found, False

    def folded_from(self, prefix: str, after: str, limit: int, delimiter: str) -> tuple[list[str], bool]:
        """List names like `names_from`, but collapse each folder (up to the next delimiter) into one name.

        A folder costs one search, whatever its size. To limit the work per call, the result may be shorter
        than `limit` although more names follow, but it is never empty in that case.
        """
        found: list[str] = []
        start, rebuilds = max(prefix, after), 0
        while True:
            at = bisect_right(self._firsts, start) - 1
            if self._buffers[at]:
                # Rebuild the block now, or every listing would sort each block in which a folder begins.
                self._rebuild(at)
                rebuilds += 1
                continue
            block = self._blocks[at]
            index = bisect_left(block, start)
            if index == len(block) and at + 1 < len(self._blocks):
                start = self._firsts[at + 1]
                continue
            if index == len(block) or not block[index].startswith(prefix):
                return found, False
            if len(found) == limit or (found and rebuilds >= _RENEWALS):
                return found, True
            head, cut, _ = block[index][len(prefix) :].partition(delimiter)
            name = prefix + head + cut
            if name > after:
                found.append(name)
            start = name + (AFTER_FOLDER if cut else "\0")

    def check(self) -> None:
        """Assert that every name is in the correct block. This scans the whole index."""
        assert self._firsts[0] == "" and self._firsts == sorted(set(self._firsts))
        assert len(self._firsts) == len(self._blocks) == len(self._buffers)
        for at, first in enumerate(self._firsts):
            block = self._blocks[at]
            assert list(block) == sorted(set(block)) and len(block) <= _MANY
            assert at == 0 or len(block) >= _FEW
            assert len(self._buffers[at]) < _buffer_limit(block)
            end = self._firsts[at + 1] if at + 1 < len(self._firsts) else None
            assert all(first <= name and (end is None or name < end) for name in (*block, *self._buffers[at]))


def _buffer_limit(block: tuple[str, ...]) -> int:
    """Return how many added or removed names a block of the sorted index may buffer before it is rebuilt."""
    # A lower limit slows inserts. With a higher one, listings may scan many blocks of only deleted names.
    return max(_FEW, len(block)) // 2
