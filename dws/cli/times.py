"""Click callbacks for options that take a duration, a point in time or a page version."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import click

from dws.cli.moments import parse_moment
from dws.primitives.units import check_no_months, leap_days_s, parse_duration, parse_period
from dws.protocol.limits import KEEP_MAX_S
from dws.protocol.names import parse_version

EXAMPLES: Final = "such as 10m or '2026-12-24 18:00'"
_MONTH_S: Final = 28 * 86_400


def keep_seconds(context: click.Context, parameter: click.Parameter, text: str | None) -> float | None:
    """Parse a period that needs a unit, such as 30d. A year has 365 days."""
    if text is None:
        return None
    with _reported_for(parameter):
        parse_period(text)
    return seconds_up_to(KEEP_MAX_S, "100 years", least_s=1)(context, parameter, text)


def retention_seconds(context: click.Context, parameter: click.Parameter, text: str) -> float:
    """Parse how long to keep data. Years include their leap days, so that nothing is deleted early."""
    return (keep_seconds(context, parameter, text) or 0) + leap_days_s(text)


def page_lifetime(context: click.Context, parameter: click.Parameter, text: str | None) -> float | None:
    """Parse how long to keep uploaded pages. The protocol's limit of 100 years has no room for leap days."""
    return None if text is None else min(retention_seconds(context, parameter, text), KEEP_MAX_S)


def seconds_up_to(
    most_s: float, most: str, least_s: float = 0.001
) -> Callable[[click.Context, click.Parameter, str], float]:
    """Return a click callback that parses a duration and checks its range. `most` is the limit as text."""

    def parse(context: click.Context, parameter: click.Parameter, text: str) -> float:
        if most_s >= _MONTH_S:
            with _reported_for(parameter):
                check_no_months(text)
        duration_s = seconds(context, parameter, text)
        if duration_s is None or not least_s <= duration_s <= most_s:
            raise click.BadParameter(
                f"{text!r} is out of range: it must be at least {least_s:g}s, up to {most}", param=parameter
            )
        return duration_s

    return parse


def seconds(_context: click.Context, parameter: click.Parameter, text: str | None) -> float | None:
    """Parse an optional duration, such as 50ms. The command checks its range."""
    with _reported_for(parameter):
        return None if text is None else parse_duration(text)


def moment(_context: click.Context, parameter: click.Parameter, text: str | None) -> float | None:
    """Parse an optional point in time into a Unix time. A relative one, such as 10m, is resolved once."""
    with _reported_for(parameter):
        return None if text is None else parse_moment(text, time.time())


def version(_context: click.Context, parameter: click.Parameter, text: str | None) -> int:
    """Parse an optional page version, such as 3.17. Return 0 if there is none."""
    with _reported_for(parameter):
        return 0 if text is None else parse_version(text.strip())


@contextmanager
def _reported_for(parameter: click.Parameter) -> Iterator[None]:
    """Turn a parser's ValueError into a usage error that names the option."""
    try:
        yield
    except ValueError as error:
        raise click.BadParameter(str(error), param=parameter) from None
