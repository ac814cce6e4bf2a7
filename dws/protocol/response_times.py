"""Sums and quantiles of response time histograms, whose buckets are defined by `RESPONSE_BOUNDS_S`."""

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Final

from dws.protocol.limits import RESPONSE_BOUNDS_S

BUCKETS: Final = len(RESPONSE_BOUNDS_S) + 1


def sum_histograms(histograms: Iterable[Sequence[int]]) -> list[int]:
    """Return the sum of the histograms. Those with another bucket count (from other versions) are skipped."""
    total = [0] * BUCKETS
    for counts in histograms:
        if len(counts) == BUCKETS:
            for index, count in enumerate(counts):
                total[index] += count
    return total


def quantile(counts: Sequence[int], share: float) -> float | None:
    """Estimate the `share` quantile (0 to 1) of the response time in seconds, or None without data. The value
    is interpolated linearly within a bucket, and is capped at the highest bucket boundary."""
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
