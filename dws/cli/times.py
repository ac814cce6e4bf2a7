"""Lengths of time as people write them: `90s`, `10m`, `2h`, `1d`, `1h30m`, `2 weeks`, or plain seconds."""

import re
from collections.abc import Callable
from typing import Final

import click

from dws.limits import KEEP_MAX_S

_SPELLINGS: Final = {
    1: "s sec secs second seconds",
    60: "m min mins minute minutes",
    3600: "h hr hrs hour hours",
    86_400: "d day days",
    7 * 86_400: "w week weeks",
    365 * 86_400: "y year years",
}
_UNITS_S: Final = {unit: seconds for seconds, units in _SPELLINGS.items() for unit in units.split()}
_NUMBER: Final = r"\d+(?:\.\d+)?"
_PART: Final = rf"({_NUMBER})\s*([a-z]+)\s*"


def seconds_of(text: str) -> float:
    """ValueError if it is no time."""
    plain = text.strip().lower()
    if re.fullmatch(_NUMBER, plain):
        return float(plain)
    parts = re.findall(_PART, plain)
    if not re.fullmatch(f"(?:{_PART})+", plain) or any(unit not in _UNITS_S for _, unit in parts):
        raise ValueError(f"{text!r} is no time, such as 10m, 90s or 2h")
    return sum(float(number) * _UNITS_S[unit] for number, unit in parts)


def keep_seconds(context: click.Context, parameter: click.Parameter, text: str | None) -> float | None:
    """A callback for how long pages are kept. Nothing is guessed: a wrong guess would remove them early."""
    if text is None:
        return None
    if re.fullmatch(_NUMBER, text.strip()):
        raise click.BadParameter(f"{text!r} has no unit: write 30d, 12h or 90s", param=parameter)
    if re.search(r"M(?![A-Za-z])|(?i:mo)", text):
        raise click.BadParameter(f"{text!r}: write months as days, 30d, and minutes as 5min", param=parameter)
    return seconds_up_to(KEEP_MAX_S, "100 years, and 1s at least", least_s=1)(context, parameter, text)


def seconds_up_to(
    most_s: float, most: str, least_s: float = 0.001
) -> Callable[[click.Context, click.Parameter, str], float]:
    """A callback for an option with such a value; `most` is the bound in words."""

    def parse(_context: click.Context, parameter: click.Parameter, text: str) -> float:
        try:
            seconds = seconds_of(text)
        except ValueError as error:
            raise click.BadParameter(str(error), param=parameter) from None
        if not least_s <= seconds <= most_s:
            raise click.BadParameter(f"{text!r} is not a time of up to {most}", param=parameter)
        return seconds

    return parse
