"""Parsers for options that take a duration, a point in time or a page version.

If a parser is an option's `type`, click turns its ValueError into a usage error that names the option.
"""

import re
import time
from collections.abc import Callable
from typing import Final

import click

from dws.cli.moments import parse_moment
from dws.primitives.units import check_no_months, leap_days_s, parse_duration, parse_period
from dws.protocol.limits import KEEP_MAX_S
from dws.protocol.names import parse_version

EXAMPLES: Final = "such as 10m or '2026-12-24 18:00'"
_NUMBERED: Final = re.compile(r"[0-9]+\.[0-9]+")
_MONTH_S: Final = 28 * 86_400


def keep_seconds(text: str) -> float:
    """Parse a period that needs a unit, such as 30d. A year has 365 days."""
    parse_period(text)
    return seconds_up_to(KEEP_MAX_S, "100 years", least_s=1)(text)


def retention_seconds(text: str) -> float:
    """Parse how long to keep data. Years include their leap days, so that nothing is deleted early."""
    return keep_seconds(text) + leap_days_s(text)


def page_lifetime(text: str) -> float:
    """Parse how long to keep uploaded pages. The protocol's limit of 100 years has no room for leap days."""
    return min(retention_seconds(text), KEEP_MAX_S)


def seconds_up_to(most_s: float, most: str, least_s: float = 0.001) -> Callable[[str], float]:
    """Return a function that parses a duration and checks its range. `most` is the limit as text."""

    def parse(text: str) -> float:
        if most_s >= _MONTH_S:
            check_no_months(text)
        duration_s = parse_duration(text)
        if not least_s <= duration_s <= most_s:
            raise ValueError(f"{text!r} is out of range: it must be at least {least_s:g}s, up to {most}")
        return duration_s

    return parse


def moment(text: str) -> float:
    """Parse a point in time into a Unix time. A relative one, such as 10m, is resolved once."""
    return parse_moment(text, time.time())


def version(_context: click.Context, _parameter: click.Parameter, text: str | None) -> str:
    """Check a version number, such as 3.17, or an S3 version id. A missing option becomes ""."""
    from dws.protocol.extras import is_version_id

    if text is None:
        return ""
    text = text.strip()
    if _NUMBERED.fullmatch(text) or not is_version_id(text):
        try:
            parse_version(text)
        except ValueError as error:
            raise click.BadParameter(str(error)) from None
    return text
