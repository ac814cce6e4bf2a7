"""The rule for stored Unix times that may come from a wrong clock.

A time is *misdated* if it is further in the future than a correct clock could have produced. Schedules and
delays ignore such a time. The clock that reads the time may itself be the wrong one, so never use this rule
to delete or unlock anything early.
"""

from typing import Final

#: The clocks of two hosts may differ by this much. A smaller error causes a delay of at most its own size.
CLOCK_SKEW_S: Final = 3600.0
#: A larger jump ahead is more likely a wrong clock than a downtime.
DOWNTIME_MAX_S: Final = 180 * 86_400


def is_misdated(at: float, now: float, period_s: float = 0.0) -> bool:
    """Return True if `at` is too late for a past event, or for the end of a period of up to `period_s`."""
    return at > now + period_s + CLOCK_SKEW_S


def credible(at: float, now: float, period_s: float = 0.0) -> float:
    """Return `at`, or 0 (the distant past) if it is misdated."""
    return 0.0 if is_misdated(at, now, period_s) else at
