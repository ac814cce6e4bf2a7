"""Parsers for options that take a duration, a point in time, a size or a page version.

If a parser is an option's `type`, click turns its ValueError into a usage error that names the option.
A period that may have been meant in months is refused. Other doubtful units cause a warning.
"""

import re
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Final

import click

from dws.cli import output
from dws.primitives.units import (
    MONTH_S,
    check_no_months,
    duration_warning,
    leap_days_s,
    parse_duration,
    parse_period,
    parse_rate,
    parse_size,
    size_warning,
)
from dws.protocol.limits import KEEP_MAX_S
from dws.protocol.names import parse_version
from dws.settings.moments import parse_moment

EXAMPLES: Final = "such as 10min or '2026-12-24 18:00'"
_NUMBERED: Final = re.compile(r"[0-9]+\.[0-9]+")


def warn_once(warning: str) -> None:
    """Print a warning about a value, unless it is empty, the command has printed it, or a shell completes."""
    context = click.get_current_context(silent=True)
    if warning and context and not context.resilient_parsing and warning not in context.meta:
        context.meta[warning] = True
        output.warn(warning)


def size(text: str) -> int:
    size_bytes = parse_size(text)
    warn_once(size_warning(text))
    return size_bytes


def rate(text: str) -> int:
    rate_bytes_s = parse_rate(text)
    warn_once(size_warning(text))
    return rate_bytes_s


def short_duration(text: str) -> float:
    """Parse a duration that is usually a matter of seconds or minutes."""
    duration_s = parse_duration(text)
    warn_once(duration_warning(text, is_long=False))
    return duration_s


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
        if is_long := most_s >= MONTH_S:
            check_no_months(text)
        duration_s = parse_duration(text)
        if not least_s <= duration_s <= most_s:
            raise ValueError(f"{text!r} is out of range: it must be at least {least_s:g}s, up to {most}")
        warn_once(duration_warning(text, is_long=is_long))
        return duration_s

    return parse


def moment(text: str) -> float:
    """Parse a point in time into a Unix time. A relative one, such as 10min, is resolved once."""
    at = parse_moment(text, time.time())
    if age := re.fullmatch(r"(?i)(?:before\s+)?([\d.]+\s*m)(?:\s+ago)?", text.strip()):
        warn_once(duration_warning(age[1], is_long=True))
    return at


def utc_moment(text: str) -> float:
    """Like `moment`, for the commands that show times in UTC. A time without a zone is in UTC too."""
    try:
        return parse_moment(f"{text} UTC", time.time())
    except ValueError:
        return moment(text)


def _period_start(text: str) -> float:
    try:
        return max(0.0, time.time() - keep_seconds(text))  # a period, unlike a moment, may begin before 1970
    except ValueError:
        return utc_moment(text)


since_option: Final = click.option(
    "--since", metavar="TIME", type=_period_start, help="Start at this time (UTC): 7d or 2026-12-24."
)


def backup_time(text: str) -> str:
    """Return the ISO time that selects a backup. A date alone stands for the end of that day."""
    with suppress(ValueError):
        datetime.fromisoformat(text.strip())
        return text  # this includes the names of backups
    if not text:
        return ""
    at = datetime.fromtimestamp(utc_moment(text), UTC)
    is_day = re.fullmatch(r"(?i)(today|yesterday|\d+-\d+-\d+)( +[-+a-z]\S*)?", text.strip())
    return (at + timedelta(days=1, seconds=-1) if is_day else at).isoformat(timespec="seconds")


def fixed_backup_time(text: str) -> str:
    """Like `backup_time`, for a command that must select the same backup whenever it is restarted."""
    at = backup_time(text)
    if at != text and not re.search(r"\d{4}-|@", text):
        raise ValueError(f"{text!r} would mean another time after a restart; write {at}")
    return at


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
