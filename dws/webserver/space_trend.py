"""Estimates how fast a disk fills up, from hourly samples of its free space.

A window of time is cut into thirds, and its rate is that of the slowest third. A single upload is therefore
no trend, but a nightly one is.
"""

from collections.abc import Sequence
from itertools import pairwise
from math import inf
from typing import Final, NamedTuple

_HOUR_S: Final = 3600.0
#: For each window: the hours in a third of it, and the hours for which it may predict.
_WINDOWS: Final = {2: 24, 8: 7 * 24, 24: inf}
_SAMPLES_MAX: Final = 3 * max(_WINDOWS) + 1


class Sample(NamedTuple):
    at: float  # Unix time
    free_bytes: int


def is_due(samples: Sequence[Sample], wall: float) -> bool:
    return not samples or abs(wall - samples[-1].at) >= _HOUR_S


def with_sample(samples: Sequence[Sample], new: Sample) -> list[Sample]:
    """Return the samples to keep. If the clock was set back, those from its future are dropped."""
    return [*(each for each in samples if each.at <= new.at - _HOUR_S), new][-_SAMPLES_MAX:]


def growth_bytes_s(samples: Sequence[Sample]) -> float:
    """Return the lasting rate at which the free space shrinks, or 0 if there is none."""
    rates = [0.0]
    for third_hours, horizon_hours in _WINDOWS.items():
        if len(samples) > 3 * third_hours:
            thirds = pairwise(samples[-1 - 3 * third_hours :: third_hours])
            rate = min((a.free_bytes - b.free_bytes) / max(_HOUR_S, b.at - a.at) for a, b in thirds)
            if rate > samples[-1].free_bytes / (horizon_hours * _HOUR_S):
                rates.append(rate)
    return max(rates)
