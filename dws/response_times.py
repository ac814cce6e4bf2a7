"""Histograms of response times, as nodes tell them: how they are summed and read.

What lives here: sums, and the time within which a share of requests was answered. Bounds are
`RESPONSE_BOUNDS_S`. What must not: when they are asked for, and how they are shown.
"""

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Final

from dws.limits import RESPONSE_BOUNDS_S

BUCKETS: Final = len(RESPONSE_BOUNDS_S) + 1


def added(histograms: Iterable[Sequence[int]]) -> list[int]:
    """Bucket by bucket; those of another shape (another version's) are left out."""
    total = [0] * BUCKETS
    for counts in histograms:
        if len(counts) == BUCKETS:
            for index, count in enumerate(counts):
                total[index] += count
    return total


def quantile(counts: Sequence[int], share: float) -> float | None:
    """The response time that this share of requests stayed within, in seconds; None if there were none.

    Within a bucket requests are taken to be spread evenly. Beyond the last bound nothing is known but
    the bound itself.
    """
    total = sum(counts)
    if total == 0:
        return None
    wanted = share * total
    passed = 0
    for (low, high), count in zip(pairwise((0.0, *RESPONSE_BOUNDS_S)), counts, strict=False):
        if count and passed + count >= wanted:
            return low + (high - low) * (wanted - passed) / count
        passed += count
    return RESPONSE_BOUNDS_S[-1]
