"""Figures as people type them: `4KiB`, `1.5 MiB`, `1k`, `1,000`, `30s`, `2m`.

What lives here: reading them, and the types of flags that take them. What must not: which of them make a
possible plan (plan).
"""

import re
from math import isfinite
from typing import Any, Final

import click

from dws.primitives.units import parse_duration, parse_number
from dws.primitives.units import parse_size as parse_bytes
from loadgen.plan import PlanError

_COUNTS: Final = {"": 1.0, "/S": 1.0, "K": 1e3, "K/S": 1e3, "M": 1e6}
_FORM: Final = re.compile(r"\s*([\d,]+)(\.\d+)?\s*([a-zA-Z/]*)\s*", re.ASCII)


def _parsed(text: str, units: dict[str, float] | dict[str, int]) -> float | None:
    match = _FORM.fullmatch(text)
    unit = match and units.get(match[3].upper())
    try:
        return parse_number(match[1] + (match[2] or ""), unit) if match and unit else None
    except ValueError:
        return None


def parse_size(text: str) -> int:
    """Bytes: `4096`, `4,096`, `4KiB`, `4k`, `1.5 MiB`, `10MB`."""
    try:
        return parse_bytes(text)
    except ValueError as error:
        raise PlanError(f"invalid size: {error}") from None


def seconds_of(text: str) -> float | None:
    """`30`, `30s`, `2m`, `1m30s`; None for anything else."""
    try:
        seconds = parse_duration(text)
    except ValueError:
        return None
    return seconds if isfinite(seconds) else None


def count_of(text: str) -> int | None:
    """`50`, `1k`; None for anything else."""
    found = _parsed(text, {"": 1, "K": 1000})
    return int(found) if found is not None and found.is_integer() else None


class _Typed(click.ParamType[Any]):
    """Before a type of click's: what it takes stays possible, `1e3` too."""

    units: dict[str, float] | None  # None for a duration
    like: str

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, str):
            found = seconds_of(value) if self.units is None else _parsed(value, self.units)
            if found is None and ("," in value or not _is_number(value)):
                self.fail(f"expected a value such as {self.like}, got {value!r}", param, ctx)
            # A whole number that is none is told by click, which is given it as it was typed.
            if found is not None and (found.is_integer() or not isinstance(self, click.types.IntParamType)):
                value = found
        return super().convert(value, param, ctx)


def _is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True


class Number(_Typed, click.types.FloatParamType):
    units, like = _COUNTS, "500, 1,000 or 1k"


class Count(_Typed, click.types.IntParamType):
    units, like = _COUNTS, "500, 1,000 or 1k"


class Seconds(_Typed, click.types.FloatParamType):
    units, like = None, "30, 30s or 2m"


class SecondsUpTo(_Typed, click.FloatRange):
    units, like = None, "30, 30s or 2m"
