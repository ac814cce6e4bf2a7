"""The periods of a site's traffic history, and the rules by which clients ask for it and add it up."""

from collections.abc import Iterable, Mapping
from heapq import nlargest
from typing import Final

from msgspec import Struct

from dws.protocol.messages import SITES_MAX, TrafficQuery

DAY_S: Final = 86_400
#: The number of UTC days that are kept, including today.
DAYS: Final = 31
#: The last day is kept in intervals of this length.
INTERVAL_S: Final = 300
INTERVALS: Final = DAY_S // INTERVAL_S
#: The last requests for a bucket may be reported this long after its removal.
_REPORT_DELAY_S: Final = 3


class TrafficInterval(Struct):
    """The requests for a site in the period that starts at the Unix time `at`."""

    at: int
    requests: int = 0
    sent_bytes: int = 0


def first_start(now: float, period_s: int, periods: int) -> int:
    """Return the start of the last `periods` periods, of which the last contains `now`."""
    return (int(now // period_s) - periods + 1) * period_s


def by_period(
    rows: Iterable[tuple[int, int, int]], now: float, period_s: int, periods: int
) -> list[TrafficInterval]:
    """Add up (time, requests, bytes) for each period, oldest first. Future times count as `now`."""
    start = first_start(now, period_s, periods)
    sums = [TrafficInterval(start + number * period_s) for number in range(periods)]
    for at, requests, size_bytes in rows:
        if at >= start:
            period = sums[min((at - start) // period_s, periods - 1)]
            period.requests += requests
            period.sent_bytes += size_bytes
    return sums


def traffic_query(prefix: str, removed_at: Mapping[str, float]) -> TrafficQuery:
    """Return a query that omits the traffic of removed buckets.

    Args:
        removed_at: For each bucket name, the Unix time at which an earlier bucket was removed, or 0.
    """
    removals = [
        (at, name) for name, at in removed_at.items()
        if at and (prefix == "/" or prefix.startswith(f"/{name}/"))
    ]  # fmt: skip
    return TrafficQuery(prefix, [(name, at + _REPORT_DELAY_S) for at, name in nlargest(SITES_MAX, removals)])
