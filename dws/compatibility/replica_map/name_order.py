"""Sorts a loaded catalog's names with the help of the ranks that the saved replica map has for most of them.

Names lie all over the heap, so every pass over millions of them misses the CPU's caches. They are therefore
checked, merged and handed on in short runs, each of which is fetched from memory once.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from typing import Final

#: The rank of a name that the snapshot lacks.
NO_RANK: Final = -1
_RUN_NAMES: Final = 1024


class WrongRanks(Exception):
    """The saved ranks do not describe the order of the names."""


class NameOrder:
    """Collects names with ranks below `rank_count`, and yields them in order."""

    def __init__(self, rank_count: int) -> None:
        self._ranked = [""] * rank_count
        self._unranked: list[str] = []
        self._added = 0

    def add(self, names: list[str], ranks: Iterable[int]) -> None:
        ranked = self._ranked
        for name, rank in zip(names, ranks, strict=True):
            if rank == NO_RANK:
                self._unranked.append(name)
            else:
                ranked[rank] = name
        self._added += len(names)

    def sorted_runs(self) -> Iterator[list[str]]:
        """Yield consecutive parts of the sorted names. Call this once. Raises WrongRanks."""
        ranked, unranked = self._ranked, sorted(self._unranked)
        last, merged, yielded = "", 0, 0
        for start in range(0, len(ranked), _RUN_NAMES):
            run = ranked[start : start + _RUN_NAMES]
            # Release the names while they are cached.
            ranked[start : start + _RUN_NAMES] = [""] * len(run)
            if not (run := sorted(filter(None, run))):
                continue
            if run[0] <= last:
                raise WrongRanks(f"{run[0]} is ranked after {last}")
            last, end = run[-1], bisect_right(unranked, run[-1], merged)
            if end > merged:
                run += unranked[merged:end]
                run.sort()
            merged, yielded = end, yielded + len(run)
            yield run
        if yielded + len(unranked) - merged != self._added:
            raise WrongRanks("several names have the same rank")
        yield unranked[merged:]
