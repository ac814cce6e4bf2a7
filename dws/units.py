"""Parsers for durations and sizes as people type them, such as `1h30m` and `1.5 GiB`."""

import re
from typing import Final

_DURATION_SPELLINGS: Final = {
    1e-6: "us µs",
    1e-3: "ms",
    1: "s sec secs second seconds",
    60: "m min mins minute minutes",
    3600: "h hr hrs hour hours",
    86_400: "d day days",
    7 * 86_400: "w week weeks",
    365 * 86_400: "y year years",
}
_UNITS_S: Final = {unit: seconds for seconds, units in _DURATION_SPELLINGS.items() for unit in units.split()}
_UNITS_BYTES: Final = {"": 1, "b": 1} | {
    letter + suffix: base**power
    for power, letter in enumerate("kmgtp", start=1)
    for suffix, base in (("ib", 1024), ("", 1024), ("b", 1000))
}
#: A comma may only separate thousands, because `1,5` could mean 1.5 or 15.
_NUMBER: Final = r"(?:\d{1,3}(?:,\d{3})+|\d+)(?:\.\d*)?|\.\d+"
_DURATION_PART: Final = rf"({_NUMBER})\s*([a-zµ]+)\s*"


def _number(text: str) -> float:
    return float(text.replace(",", ""))


def is_plain_number(text: str) -> bool:
    """Return True if `text` is a number without a unit."""
    return re.fullmatch(rf"(?:{_NUMBER})(?:e[-+]?\d+)?|inf", text.strip().lower()) is not None


def parse_duration(text: str) -> float:
    """Return the seconds in a duration such as `50ms`, `1h30m` or `2 weeks`. A plain number means seconds."""
    cleaned = text.strip().lower()
    if is_plain_number(cleaned):
        return _number(cleaned)
    if re.fullmatch(f"(?:{_DURATION_PART})+", cleaned):
        parts = re.findall(_DURATION_PART, cleaned)
        if all(unit in _UNITS_S for _, unit in parts):
            return sum(_number(number) * _UNITS_S[unit] for number, unit in parts)
    raise ValueError(f"{text!r} is not a duration, such as 50ms, 90s, 10m or 2h")


def parse_period(text: str) -> float:
    """Like `parse_duration`, but reject what could be misread: a plain number, and months such as `3M`."""
    if re.search(r"M(?![A-Za-z])|(?i:mo)", text):
        raise ValueError(f"{text!r}: write months as days (30d) and minutes as 5min")
    if is_plain_number(text):
        raise ValueError(f"{text!r} has no unit: write 30d, 12h or 90s")
    return parse_duration(text)


def parse_size(text: str) -> int:
    """Return the bytes in a size. `10GiB` and `10G` use powers of 1024, and `10GB` uses powers of 1000."""
    match = re.fullmatch(rf"({_NUMBER})\s*([a-z]*)", text.strip().lower())
    if not match or match[2] not in _UNITS_BYTES:
        raise ValueError(f"{text!r} is not a size, such as 512MiB, 10GiB or 1000000")
    return int(_number(match[1]) * _UNITS_BYTES[match[2]])
