"""The names of the catalog in order, for listings, brought up to date step by step.

What lives here: where each name belongs. What must not: requests, and when there is time for a step
(listing.py). Python orders texts by code points, which is the order of their bytes in UTF-8.

Names lie in blocks, each in order, and are found by halving. A name that came or went is noted, and laid
beside the block that it belongs to; a block with half as many beside it is made anew. So a step takes as long
however many names there are. Whether a name is there only the catalog says: what is noted is that one has to
look. Before the first listing nobody has an order, and no put pays for one.

Blocks are tuples, and the lists beside them stay the same objects, since Python's garbage collector looks at
each name of a list again and again, but for lists that were there when it was told to leave all alone.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Container
from typing import Final

from dws.balancer.groups import Groups
from dws.limits import NAME_MAX_BYTES

#: Names that one step lays beside their blocks, if no block is made anew.
STEP: Final = 250
#: Making a block anew takes about as long as so many names.
_RENEWAL: Final = 300
#: Names of one block; one of fewer than _FEW joins the one before it.
_MANY: Final = 2048
_FEW: Final = 512
#: Blocks that one step of a listing by folders makes anew.
_RENEWALS: Final = 4
#: Appended to a folder, it is behind every name in it: none has room for so many of the last letter.
_BEHIND: Final = "\U0010ffff" * (NAME_MAX_BYTES // 4)


class Order:
    """pages: what there is, by name. groups: the same names, which can be gone through in pieces."""

    def __init__(self, pages: Container[str], groups: Groups) -> None:
        self._pages = pages
        self._groups = groups
        self._blocks: list[tuple[str, ...]] = [()]
        self._beside: list[list[str]] = [[]]
        self._firsts = [""]
        """No name of a block comes before this, and all of the block before it do."""
        self._doubted = [False]
        """Whether something beside a block may be gone, or in it already."""
        self._noted: deque[str] = deque()
        self._are_new: deque[bool] = deque()
        """The same for each that is noted. No pairs: hundreds of them would wake the garbage collector."""
        self._seen = 0
        self.is_complete = False
        """Whether all names were gone through once. Until then pages that are overwritten are to be noted,
        too: they may have moved to where this was already."""

    def note(self, name: str, is_new: bool) -> None:
        """It came or went: the object that the catalog keeps of it."""
        self._noted.append(name)
        self._are_new.append(is_new)
        if len(self._noted) % STEP == 0:
            self.work()

    def work(self) -> bool:
        """One step. Whether the order is that of the catalog."""
        left = STEP
        while self._noted or self._look_on():
            if left <= 0:
                return False
            left -= self._lay(self._noted.popleft(), self._are_new.popleft())
        return True

    def _look_on(self) -> bool:
        """Note some more of the names that were there before anybody listed them. False if that was all."""
        while not self._noted and not self.is_complete:
            names = self._groups.names_at(self._seen, self._seen + STEP)
            self._noted.extend(names)
            self._are_new.extend([True] * len(names))
            self._seen += STEP
            self.is_complete = self._seen >= self._groups.slots
        return bool(self._noted)

    def _lay(self, name: str, is_new: bool) -> int:
        """Lay it beside its block; what that took."""
        at = bisect_right(self._firsts, name) - 1
        beside = self._beside[at]
        beside.append(name)
        if not is_new:
            self._doubted[at] = True
        if len(beside) < _most_beside(self._blocks[at]):
            return 1
        self._renew(at)
        return _RENEWAL

    def _names(self, at: int) -> tuple[str, ...] | list[str]:
        """A block with what lies beside it."""
        if not self._beside[at]:
            return self._blocks[at]
        beside = self._beside[at][::-1]
        if self._doubted[at]:
            changed = set(beside)
            names = [name for name in beside if name in self._pages]
            names += [name for name in self._blocks[at] if name not in changed]
        else:
            names = [*beside, *self._blocks[at]]
        names.sort()
        # Of a name that went and came again the newest object, which the catalog keeps, is the first.
        return list(dict.fromkeys(names))

    def _renew(self, at: int) -> None:
        names = self._names(at)
        if len(names) < _FEW and at:
            names = [*self._names(at - 1), *names]
            del self._blocks[at], self._beside[at], self._doubted[at], self._firsts[at]
            at -= 1
        if len(names) > _MANY:
            half = len(names) // 2
            self._blocks.insert(at + 1, tuple(names[half:]))
            self._beside.insert(at + 1, [])
            self._doubted.insert(at + 1, False)
            self._firsts.insert(at + 1, names[half])
            names = names[:half]
        self._blocks[at] = tuple(names)
        self._beside[at].clear()
        self._doubted[at] = False

    def names_from(self, prefix: str, after: str, limit: int) -> tuple[list[str], bool]:
        """Names with a prefix, in order, after `after`; and whether more follow. Only once `work` has said
        that all is done."""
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
        """As `names_from`, with each name cut behind its first delimiter after the prefix, and told once. A
        folder costs one search, whatever is in it. One step: it may tell fewer though more follow, but
        never none."""
        found: list[str] = []
        start, renewals = max(prefix, after), 0
        while True:
            at = bisect_right(self._firsts, start) - 1
            if self._beside[at]:
                # For good, or each listing would sort all blocks in which a folder begins.
                self._renew(at)
                renewals += 1
                continue
            block = self._blocks[at]
            index = bisect_left(block, start)
            if index == len(block) and at + 1 < len(self._blocks):
                start = self._firsts[at + 1]
                continue
            if index == len(block) or not block[index].startswith(prefix):
                return found, False
            if len(found) == limit or (found and renewals >= _RENEWALS):
                return found, True
            head, cut, _ = block[index][len(prefix) :].partition(delimiter)
            name = prefix + head + cut
            if name > after:
                found.append(name)
            start = name + (_BEHIND if cut else "\0")

    def check(self) -> None:
        """All is where it belongs. Costs a walk."""
        assert self._firsts[0] == "" and self._firsts == sorted(set(self._firsts))
        assert len(self._firsts) == len(self._blocks) == len(self._beside)
        for at, first in enumerate(self._firsts):
            block = self._blocks[at]
            assert list(block) == sorted(set(block)) and len(block) <= _MANY
            assert at == 0 or len(block) >= _FEW
            assert len(self._beside[at]) < _most_beside(block)
            end = self._firsts[at + 1] if at + 1 < len(self._firsts) else None
            assert all(first <= name and (end is None or name < end) for name in (*block, *self._beside[at]))


def _most_beside(block: tuple[str, ...]) -> int:
    """When it is made anew. Earlier, and each new name would cost more; later, and a listing might have to
    pass many blocks of which no name is left."""
    return max(_FEW, len(block)) // 2
