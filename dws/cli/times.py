"""Click callbacks for options that take a duration, a point in time or a page version."""

import time
from collections.abc import Callable
from typing import Final

import click

from dws.cli.moments import parse_moment
from dws.limits import KEEP_MAX_S
from dws.names import parse_version
from dws.units import parse_duration, parse_period

EXAMPLES: Final = "such as 10m or '2026-12-24 18:00'"


def keep_seconds(context: click.Context, parameter: click.Parameter, text: str | None) -> float | None:
    """Parse how long to keep pages, such as 30d. Reject ambiguous input, which could expire pages early."""
    if text is None:
        return None
    try:
        parse_period(text)
    except ValueError as error:
        raise click.BadParameter(str(error), param=parameter) from None
    return seconds_up_to(KEEP_MAX_S, "100 years", least_s=1)(context, parameter, text)


def seconds_up_to(
    most_s: float, most: str, least_s: float = 0.001
) -> Callable[[click.Context, click.Parameter, str], float]:
    """Return a click callback that parses a duration and checks its range. `most` is the limit as text."""

    def parse(context: click.Context, parameter: click.Parameter, text: str) -> float:
        duration_s = seconds(context, parameter, text)
        if duration_s is None or not least_s <= duration_s <= most_s:
            raise click.BadParameter(
                f"{text!r} is out of range: it must be at least {least_s:g}s, up to {most}", param=parameter
            )
        return duration_s

    return parse


def seconds(_context: click.Context, parameter: click.Parameter, text: str | None) -> float | None:
    """Parse an optional duration, such as 50ms. The command checks its range."""
    try:
        return None if text is None else parse_duration(text)
    except ValueError as error:
        raise click.BadParameter(str(error), param=parameter) from None


def moment(_context: click.Context, parameter: click.Parameter, text: str | None) -> float | None:
    """Parse an optional point in time into a Unix time. A relative one, such as 10m, is resolved once."""
    try:
        return None if text is None else parse_moment(text, time.time())
    except ValueError as error:
        raise click.BadParameter(str(error), param=parameter) from None


def version(_context: click.Context, parameter: click.Parameter, text: str | None) -> int:
    """Parse an optional page version, such as 3.17. Return 0 if there is none."""
    try:
        return 0 if text is None else parse_version(text.strip())
    except ValueError as error:
        raise click.BadParameter(str(error), param=parameter) from None
