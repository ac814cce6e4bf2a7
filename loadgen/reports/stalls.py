"""What closed load hides: while a service stalls nothing is asked of it, so that few requests show the stall.

What lives here: how long all waited at once, and what `--rate` would have shown of it. What must not: the
words for it (text).
"""

from math import floor, log10
from typing import Final

from msgspec import Struct

from loadgen.reports.analysis import response_times
from loadgen.reports.record import RunRecord

#: An estimate that is so many times the measured p99 is told.
TOLD_TIMES: Final = 2.0


class Hidden(Struct):
    """`at_once`: requests under way at once, which are all that a stall counts for. `rate`: of an open load
    that leaves the service room. If all of them waited for `stall_s`, p99 of such a load is about `p99_s`."""

    at_once: int
    rate: float
    stall_s: float = 0.0
    p99_s: float = 0.0


def hidden(report: RunRecord) -> Hidden | None:
    """None for open load, and where nothing was answered."""
    times = response_times(report.clients)
    elapsed_s = max((client.elapsed_s for client in report.clients), default=0.0)
    if report.plan.is_open or not times.count or not elapsed_s:
        return None
    at_once = report.plan.threads * report.plan.window * len(report.clients)
    half = times.count / elapsed_s / 2
    digit = 10 ** floor(log10(half))
    found = Hidden(at_once, max(1.0, floor(half / digit) * digit))
    if times.count > at_once:
        # In a stall all under way take about as long as the stall: it is as long as the least of them.
        stall_s = times.percentile(100 * (times.count - at_once + 1) / times.count)
        # A request during the stall waits for the rest of it, and 1 % of the time is the last percent's.
        p99_s = stall_s - elapsed_s / 100
        if p99_s > TOLD_TIMES * times.percentile(99):
            found.stall_s, found.p99_s = stall_s, p99_s
    return found
