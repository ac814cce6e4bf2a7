"""Formatting and printing of tables, JSON, sizes, times and warnings.

Data goes to stdout, and everything else to stderr. Unprintable characters from the cluster are escaped, so a
page name cannot send control sequences to the terminal. JSON is pure ASCII, so it is valid in any locale.
"""

import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from itertools import chain
from typing import Any, Final

import click

from dws.cli import exits
from dws.primitives.grouping import grouped
from dws.primitives.plurals import counted as counted  # noqa: PLC0414 (commands use it from here)
from dws.primitives.plurals import names_text
from dws.primitives.printable import printable as printable  # noqa: PLC0414
from dws.primitives.printable import printable_lines, printable_message
from dws.primitives.units import bytes_text as bytes_text  # noqa: PLC0414

#: Lines of a long listing are written in groups, which saves a system call per line.
_LINES_AT_ONCE: Final = 1000


class _Screen:
    """The terminal that output shares with a progress bar. The bar is drawn only while `lock` is held."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.erase_bar: Callable[[], None] = lambda: None

    def echo(self, text: str, *, err: bool = False, nl: bool = True) -> None:
        with self.lock:
            if err or sys.stdout.isatty():
                self.erase_bar()
            click.echo(printable_message(text) if err else printable_lines(text), err=err, nl=nl)


screen: Final = _Screen()


def say(text: str) -> None:
    """Print a message for the user to stderr. Any further lines of it must be indented."""
    screen.echo(text, err=True)


def warn(text: str) -> None:
    say(f"dws: warning: {text}")


def warn_of_each(warnings: Iterable[str]) -> None:
    """Print warnings that may quote names from the cluster, with unprintable characters escaped."""
    for warning in warnings:
        warn(printable(warning))


def report_missing(names: Sequence[str]) -> int:
    """Print an error for each missing page. Return exit code 3 if there are any, and 0 otherwise."""
    for name in names:
        say(f"dws: error: {printable(name)}: there is no such file")
    return exits.NOT_FOUND if names else exits.OK


def warn_of_no_history(folders: Sequence[str]) -> None:
    """Warn that a command for an earlier time skips these top-level folders, if there are any."""
    if folders:
        warn(f"skipping {printable(folders_text(folders))}, whose history does not reach back to that time")


def data(text: str) -> None:
    screen.echo(text)


def data_lines(lines: Iterable[str]) -> None:
    """Print many lines without holding them all in memory."""
    _write_all(f"{line}\n" for line in lines)


def _write_all(texts: Iterable[str]) -> None:
    """Write texts to stdout in groups. If `texts` raises an error, those before the error are written."""
    group: list[str] = []
    try:
        for text in texts:
            group.append(text)
            if len(group) == _LINES_AT_ONCE:
                joined, group = "".join(group), []
                screen.echo(joined, nl=False)
    finally:
        if group:
            screen.echo("".join(group), nl=False)


def emit_json(value: Any) -> None:
    """Print a JSON document: indented on a terminal, and on one line otherwise."""
    click.echo(to_json(value, indent=2 if sys.stdout.isatty() else None))


def emit_json_line(value: Any) -> None:
    """Print a JSON document on one line, as part of a JSON Lines stream."""
    click.echo(to_json(value))


def emit_json_list(values: Iterable[Any]) -> None:
    """Print a JSON array incrementally, one element per line, without holding it in memory."""

    def texts() -> Iterator[str]:
        separator = "["
        for value in values:
            yield f"{separator}\n  {to_json(value)}"
            separator = ","
        yield "\n]\n" if separator == "," else "[]\n"

    _write_all(texts())


def emit_json_object(document: Mapping[str, object]) -> None:
    """Print an object like `emit_json`. Its iterators and mappings are printed piece by piece."""
    indent, newline, comma = (2, "\n  ", ",") if sys.stdout.isatty() else (None, "", ", ")

    def pieces(value: object) -> Iterator[str]:
        groups: Iterable[object]
        if isinstance(value, Mapping):
            brackets, groups = "{}", map(dict, grouped(value.items(), _LINES_AT_ONCE))
        elif isinstance(value, Iterator):
            brackets, groups = "[]", grouped(value, _LINES_AT_ONCE)
        else:
            yield to_json(value, indent)
            return
        separator = brackets[0]
        for group in groups:
            yield separator + to_json(group, indent)[1:-1].rstrip()
            separator = comma
        yield newline[:1] + brackets[1] if separator == comma else brackets

    click.echo("{", nl=False)
    for number, (key, value) in enumerate(document.items()):
        click.echo(f"{comma if number else ''}{newline}{to_json(key)}: ", nl=False)
        for piece in pieces(value):
            click.echo(piece.replace("\n", newline), nl=False)
    click.echo(newline[:1] + "}")


def to_json(value: Any, indent: int | None = None) -> str:
    import json  # imported late, because most commands print no JSON

    return json.dumps(value, indent=indent)


def pages_text(count: int) -> str:
    return counted(count, "file")


def folders_text(folders: Sequence[str]) -> str:
    """Name the first of some top-level folders, among which `/` stands for the top-level files."""
    return names_text(["the top-level files" if folder == "/" else f"/{folder}/" for folder in folders])


def time_text(seconds: float) -> str:
    """Format a Unix time with its zone, for `--at` and `--to`. 0 gives `-`, and a time out of range `?`."""
    if not seconds:
        return "-"
    try:
        return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    except (OverflowError, ValueError, OSError):
        return "?"  # an upload can specify any time


def duration_text(seconds: float) -> str:
    """Format a duration for display, such as `420 µs` for 0.00042 and `1 d 2 h` for 93784."""
    if seconds < 0.000_999_5:  # the limits allow for rounding to three digits
        return f"{seconds * 1_000_000:.0f} µs"
    if seconds < 0.9995:
        return f"{seconds * 1000:.3g} ms"
    if seconds < 120:
        return f"{seconds:.3g} s"
    minutes = round(seconds / 60)
    if minutes < 120:
        return f"{minutes} min"
    hours = minutes // 60
    return f"{hours} h {minutes % 60} min" if hours < 24 else f"{hours // 24} d {hours % 24} h"


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a text table. A column whose heading starts with `>` is right-aligned."""
    listed = list(rows)
    return "\n".join(table_lines(headings, lambda: listed))


def table_lines(headings: Sequence[str], rows: Callable[[], Iterable[Sequence[str]]]) -> Iterator[str]:
    """Yield the lines of a `table`. `rows` is called twice, so the rows need not fit in memory."""
    right = [heading.startswith(">") for heading in headings]
    titles = [heading.lstrip(">") for heading in headings]
    widths = list(map(len, titles))
    for row in rows():
        widths = [max(width, len(printable(cell))) for width, cell in zip(widths, row, strict=True)]
    for row in chain([titles], rows()):
        yield "  ".join(
            cell.rjust(width) if is_right else cell.ljust(width)
            for cell, width, is_right in zip(map(printable, row), widths, right, strict=True)
        ).rstrip()
