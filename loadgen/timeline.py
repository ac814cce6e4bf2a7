"""A run over time: the slices of all client processes as one row, and when there was no service.

What lives here: adding up intervals, and which stretches of them count as outages. What must not: drawing.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import accumulate
from math import floor
from typing import Final

from msgspec import Struct

from loadgen import histogram
from loadgen.histogram import RATIO, SHORTEST_S
from loadgen.measured import ClientResult, Interval

#: A stretch in which nothing at all was answered counts from this length on, in seconds …
SILENCE_S: Final = 1.0
#: … and if it is so many times as long as the median request …
SILENCE_MEDIANS: Final = 10
#: … and, where requests start by themselves, if so many should have started in it.
SILENCE_ARRIVALS: Final = 20
#: More slices than this are no run's, but somebody's mischief.
_SLICES_MAX: Final = 10_000


class Slice(Struct):
    """All that ended in one slice of the run, over all clients. `buckets`: the histogram's."""

    at_s: float
    width_s: float
    requests: int = 0
    failed: int = 0
    pages: int = 0
    bytes: int = 0
    buckets: dict[int, int] = {}
    most_s: float = 0.0

    def add(self, other: "Slice | Interval", buckets: Iterable[tuple[int, int]], most_s: float) -> None:
        self.requests += other.requests
        self.failed += other.failed
        self.pages += other.pages
        self.bytes += other.bytes
        self.most_s = max(self.most_s, most_s)
        for index, count in buckets:
            self.buckets[index] = self.buckets.get(index, 0) + count

    def percentile(self, percent: float) -> float | None:
        """In seconds; None where no request succeeded."""
        count = sum(self.buckets.values())
        if not count:
            return None
        indices = sorted(self.buckets)
        totals = list(accumulate(self.buckets[index] for index in indices))
        position = bisect_left(totals, count * percent / 100)
        middle_s: float = SHORTEST_S * RATIO ** (indices[min(position, len(indices) - 1)] + 0.5)
        return min(middle_s, self.most_s)


class Outage(Struct):
    """No request succeeded for `for_s`, although there were some."""

    at_s: float
    for_s: float


def timeline(clients: Iterable[ClientResult]) -> list[Slice]:
    """One row of slices without gaps, as wide as the widest of any client."""
    intervals = [one for client in clients for one in client.intervals]
    width_s = max((one.width_s for one in intervals), default=0.0)
    if not width_s > 0:
        return []
    positions = [max(0, floor((one.at_s + one.width_s / 2) / width_s)) for one in intervals]
    if max(positions) >= _SLICES_MAX:
        raise ValueError(
            f"the timeline needs {max(positions) + 1:,} intervals of {width_s:g} s (limit: {_SLICES_MAX:,})"
        )
    slices = [Slice(position * width_s, width_s) for position in range(max(positions) + 1)]
    for position, one in zip(positions, intervals, strict=True):
        histogram.from_plain(one.latency)  # says if its buckets are others than this module's
        slices[position].add(one, one.latency.buckets, one.latency.most_s)
    return slices


def coarser(slices: Sequence[Slice], most: int) -> list[Slice]:
    """The same in at most `most` slices, each made of as many neighbours."""
    group = -(-len(slices) // most)
    if group <= 1:
        return list(slices)
    return [_sum(slices[first : first + group], group) for first in range(0, len(slices), group)]


def _sum(parts: Sequence[Slice], group: int) -> Slice:
    whole = Slice(parts[0].at_s, parts[0].width_s * group)
    for one in parts:
        whole.add(one, one.buckets.items(), one.most_s)
    return whole


def outages(
    slices: Sequence[Slice], end_s: float, median_s: float, rate: float | None, *, is_paced: bool = False
) -> list[Outage]:
    """Stretches of slices without a success: where requests failed, or none was answered for long.

    How long is long: SILENCE_*. `rate`: of open load, where no arrival is no fault. `is_paced`: users wait
    on purpose, so a silence counts only as far as the answers that end it were waited for.
    """
    found: list[Outage] = []
    stretch: list[Slice] = []
    for one in [*slices, None]:
        if one is not None and not one.requests and one.at_s < end_s:
            stretch.append(one)
            continue
        if stretch:
            for_s = min(end_s, stretch[-1].at_s + stretch[-1].width_s) - stretch[0].at_s
            failed = any(part.failed for part in stretch)
            silent_s = max(SILENCE_S, SILENCE_MEDIANS * median_s, SILENCE_ARRIVALS / rate if rate else 0.0)
            waited_s = min(for_s, one.most_s if one else 0.0) if is_paced and not failed else for_s
            if failed or waited_s >= silent_s:
                found.append(Outage(stretch[0].at_s + (for_s - waited_s), waited_s))
        stretch = []
    return found
