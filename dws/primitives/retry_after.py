"""Parses the Retry-After header of HTTP."""

import sys
from email.utils import parsedate_to_datetime


def retry_after_s(header: str, now: float) -> float:
    """Return the delay in a Retry-After header, which has seconds or a date. It is 0 if there is none."""
    try:
        if header.strip().isdecimal():
            return min(float(header), sys.float_info.max)  # JSON has no infinity
        return max(0.0, parsedate_to_datetime(header).timestamp() - now)
    except (ValueError, OverflowError):
        return 0.0
