"""Click callbacks for options that take a duration."""

import re
from collections.abc import Callable

import click

from dws.limits import KEEP_MAX_S
from dws.units import is_plain_number, parse_duration


def keep_seconds(context: click.Context, parameter: click.Parameter, text: str | None) -> float | None:
    """Parse how long to keep pages, such as 30d. Reject ambiguous input, which could expire pages early."""
    if text is None:
        return None
    if re.search(r"M(?![A-Za-z])|(?i:mo)", text):
        raise click.BadParameter(f"{text!r}: write months as days (30d) and minutes as 5min", param=parameter)
    if is_plain_number(text):
        raise click.BadParameter(f"{text!r} has no unit: write 30d, 12h or 90s", param=parameter)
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
