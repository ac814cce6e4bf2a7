"""Compares the throughput of a pattern with a baseline by running the two alternately.

Each round runs both back to back, so that background load affects them equally. The result is the median of
the ratios. The best rate of each is printed too, because background load can only slow a run down.
"""

import statistics
from collections.abc import Callable
from typing import Final

#: Use many short rounds, because on a busy host every long round would be disturbed.
ROUNDS: Final = 25


def beside(
    title: str,
    bare: Callable[[], float],
    pattern: Callable[[], float],
    unit: str,
    *,
    at_least: float | None = None,
) -> float:
    """Benchmark a pattern and its baseline alternately. Print and return their median throughput ratio."""
    rounds = [(bare(), pattern()) for _ in range(ROUNDS)]
    base, measured = max(rate for rate, _ in rounds), max(rate for _, rate in rounds)
    middle = statistics.median(pattern_rate / bare_rate for bare_rate, pattern_rate in rounds)
    target = "" if at_least is None else f"; target {at_least:.0%}: {verdict(middle >= at_least)}"
    print(
        f"  {title}: {middle:.0%} of baseline{target}; "
        f"best rates: baseline {base:,.0f} {unit}, pattern {measured:,.0f}",
        flush=True,
    )
    return middle


def verdict(reached: bool) -> str:
    return "reached" if reached else "NOT REACHED"
