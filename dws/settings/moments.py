"""Parsing and formatting of the points in time that `--at` and `--to` take.

`moment_text` rounds up to a microsecond, and `parse_moment` reads that text back exactly. The printed time of
a change therefore selects the state just after the change, and `before TIME` the state just before it.
"""

import re
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from typing import TYPE_CHECKING, Final

from dws.primitives.units import check_no_months, is_plain_number, parse_duration

if TYPE_CHECKING:
    from dws.tenancy.records.backups import DailyTime

_TICK: Final = timedelta(microseconds=1)
_EXAMPLES: Final = "10min, '2h ago', 18:00, 'yesterday 18:00' or '2026-12-24 18:00 UTC'"
_DAYS_BACK: Final = {"today": 0, "yesterday": 1}
_CALENDAR: Final = r"""(?ixa)
    (?P<day> \d{4}-\d\d?-\d\d? | today | yesterday )?
    (?: (?(day)[t\ ]) (?P<hour>\d\d?) : (?P<minute>\d\d)
        (?: :(?P<second>\d\d) (?:[.,](?P<fraction>\d+))? )? )?
    (?: (?(hour)\ ?|\ ) (?P<zone> [-+a-z]\S* ) )?
"""
_OFFSET: Final = r"(?i)(?:utc|gmt)?([-+])([01]?\d|2[0-3])(?::?([0-5]\d))?"


def moment_text(at: float) -> str:
    """Format a Unix time as local time with its UTC offset. The text needs no quotes in a shell."""
    return _rounded_up(at).astimezone().isoformat(timespec="microseconds")


def parse_moment(text: str, now: float) -> float:
    """Return the Unix time that `text` names. Raise ValueError, with the cause, if it is not clear."""
    cleaned = " ".join(text.split())
    is_before = cleaned.lower().startswith("before ")
    try:
        moment = _parse(cleaned[len("before ") :] if is_before else cleaned, now)
        at = (moment - _TICK if is_before else moment).timestamp()
    except (OverflowError, OSError):
        raise ValueError(f"{text!r} is out of range") from None
    if at < 0:
        raise ValueError(f"{text!r} is before the year 1970")
    return at


def parse_daily_time(text: str, now: float) -> "DailyTime":
    """Parse a time of day, which is in UTC unless a zone follows. Raise ValueError with the cause."""
    from dws.tenancy.records.backups import DailyTime  # imported late, to keep `dws ls --help` fast

    match = re.fullmatch(_CALENDAR, " ".join(text.split()))
    if not match or not match["hour"] or match["day"] or int(match["second"] or 0):
        raise ValueError(f"{text!r} is not a time of day, such as 03:00 or '03:00 Europe/Berlin'")
    zone = _zone(match["zone"] or "UTC")
    offset = datetime.fromtimestamp(now, zone).utcoffset() or timedelta()
    name = "" if isinstance(zone, timezone) else str(zone)
    return DailyTime(int(match["hour"]), int(match["minute"]), name, int(offset.total_seconds()))


def _rounded_up(at: float) -> datetime:
    moment = datetime.fromtimestamp(at, UTC)
    return moment + _TICK if moment.timestamp() < at else moment


def _parse(text: str, now: float) -> datetime:
    if text.lower() == "now":
        return _rounded_up(now)
    if re.fullmatch(r"@\d{1,11}(\.\d+)?", text):
        return _rounded_up(float(text[1:]))
    if re.fullmatch(r"\d{8}T\d{6}Z", text):  # the name of a backup
        return datetime.fromisoformat(text)
    if is_plain_number(text):
        raise ValueError(f"{text!r} has no unit: write {text}min or {text}h, or @{text} for a Unix time")
    match = re.fullmatch(_CALENDAR, text)
    if match and (match["day"] or match["hour"]):
        return _calendar_time(match, now)
    if re.fullmatch(r"(?i)\d+ ?[ap]m", text):
        raise ValueError(f"{text!r} is not supported: use the 24-hour clock, as in 18:00")
    if re.fullmatch(r"(?i)(?!\d{8}t)[\d.][^-:/]*[a-z]", text):
        # `10m` is the usual way to name a recent time, and a misread time deletes nothing.
        check_no_months(age := re.sub(r"(?i) ago$", "", text), allows_minutes=True)
        return _rounded_up(now - parse_duration(age))
    raise ValueError(f"{text!r} is not a time, such as {_EXAMPLES}")


def _calendar_time(match: re.Match[str], now: float) -> datetime:
    text, zone = match[0], _zone(match["zone"]) if match["zone"] else None
    day = (match["day"] or "today").lower()
    hour, minute, second = (int(match[part] or 0) for part in ("hour", "minute", "second"))
    microsecond = int((match["fraction"] or "")[:6].ljust(6, "0"))
    try:
        if day in _DAYS_BACK:
            on = datetime.fromtimestamp(now, zone).date() - timedelta(days=_DAYS_BACK[day])
        else:
            on = date(*map(int, day.split("-")))
        shown = datetime.combine(on, time(hour, minute, second, microsecond), zone)
        first_s, second_s = shown.timestamp(), shown.replace(fold=1).timestamp()
    except ValueError as error:
        raise ValueError(f"{text!r} is not a valid time: {error}") from None
    # A date alone is the start of that day, even where the clocks change at midnight.
    if match["hour"] and first_s > second_s:
        raise ValueError(f"{text!r} does not exist: the clocks skipped it for daylight saving time")
    if match["hour"] and first_s < second_s:
        both = (datetime.fromtimestamp(at, UTC).astimezone(zone).isoformat() for at in (first_s, second_s))
        raise ValueError(f"{text!r} occurred twice as daylight saving time ended; write {' or '.join(both)}")
    if not match["day"] and first_s > now:
        raise ValueError(f"{text!r} is later today; did you mean 'yesterday {text}'?")
    return datetime.fromtimestamp(first_s, UTC)


def _zone(name: str) -> tzinfo:
    if name.upper() in ("Z", "UTC", "GMT"):
        return UTC
    if offset := re.fullmatch(_OFFSET, name):
        sign, hours, minutes = offset.groups("0")
        return timezone(timedelta(hours=int(sign + hours), minutes=int(sign + minutes)))
    if name.lower() in ("am", "pm"):
        raise ValueError(f"{name!r} is not supported: use the 24-hour clock, as in 18:00")
    # Imported late, because few times name a zone.
    from zoneinfo import ZoneInfo, available_timezones

    # Abbreviations are refused, because one such as IST or CST stands for several zones.
    known = {each.lower(): each for each in available_timezones() if "/" in each}
    if name.lower() not in known:
        wanted = "UTC, an offset such as +01:00, or a name such as Europe/Berlin"
        raise ValueError(f"unknown or ambiguous time zone {name!r}: write {wanted}")
    return ZoneInfo(known[name.lower()])
