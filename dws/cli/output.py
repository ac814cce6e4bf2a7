"""Formatting and printing of tables, JSON, sizes, times, warnings and progress.

Data goes to stdout, and everything else to stderr. Unprintable characters from the cluster are escaped, so a
page name cannot send control sequences to the terminal. JSON is pure ASCII, so it is valid in any locale.
"""

import sys
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Self

import click

from dws.cli import exits

if TYPE_CHECKING:
    from rich.progress import Progress as Bar

    from dws.sdk.client import Progress


def say(text: str) -> None:
    """Print a message for the user to stderr."""
    click.echo(text, err=True)


def warn(text: str) -> None:
    say(f"dws: warning: {text}")


def report_missing(names: Sequence[str]) -> int:
    """Print an error for each missing page. Return exit code 3 if there are any, and 0 otherwise."""
    for name in names:
        say(f"dws: error: {printable(name)}: there is no such page")
    return exits.NOT_FOUND if names else exits.OK


def warn_of_no_history(folders: Sequence[str]) -> None:
    """Warn that a command for an earlier time skips these top-level folders, if there are any."""
    if folders:
        warn(f"skipping {printable(folders_text(folders))}, whose history does not reach back to that time")


def data(text: str) -> None:
    click.echo(text)


def emit_json(value: Any) -> None:
    """Print a JSON document: indented on a terminal, and on one line otherwise."""
    click.echo(_json(value, indent=2 if sys.stdout.isatty() else None))


def emit_json_line(value: Any) -> None:
    """Print a JSON document on one line, as part of a JSON Lines stream."""
    click.echo(_json(value))


def emit_json_list(values: Iterable[Any]) -> None:
    """Print a JSON array incrementally, one element per line, without holding it in memory."""
    separator = "["
    for value in values:
        click.echo(separator)
        click.echo("  " + _json(value), nl=False)
        separator = ","
    click.echo("\n]" if separator == "," else "[]")


def _json(value: Any, indent: int | None = None) -> str:
    import json  # imported late, because most commands print no JSON

    return json.dumps(value, indent=indent)


def printable(text: str) -> str:
    """Return `text` with its unprintable characters escaped."""
    return text if text.isprintable() else "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)


def bytes_text(count: float) -> str:
    """Format a byte count with a binary unit, such as `1.5 KiB` for 1536."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if count < 1024:
            return f"{count:.0f} B" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:,.1f} TiB"


def counted(count: int, thing: str) -> str:
    """Format a count with a noun: `1 page`, `2 pages`, `2 copies`. A final "y" always becomes "ies"."""
    many = f"{thing[:-1]}ies" if thing.endswith("y") else f"{thing}s"
    return f"{count:,} {thing if count == 1 else many}"


def pages_text(count: int) -> str:
    return counted(count, "page")


def folders_text(folders: Sequence[str], limit: int = 10) -> str:
    """Name the first of some top-level folders, among which `/` stands for the top-level files."""
    names = ["the top-level files" if folder == "/" else f"/{folder}/" for folder in folders[:limit]]
    return ", ".join(names) + f" and {len(folders) - limit:,} more" * (len(folders) > limit)


def period_text(seconds: float) -> str:
    """Format a setting in whole seconds exactly, such as `7 days` or `90 minutes`."""
    units = ((86_400, "day"), (3_600, "hour"), (60, "minute"))
    unit_s, unit = next((each for each in units if not seconds % each[0]), (1, "second"))
    count = int(seconds // unit_s)
    return f"{count:,} {unit}{'s' * (count != 1)}"


def time_text(seconds: float) -> str:
    """Format a Unix timestamp in UTC. Return `-` for 0, and `?` if it is out of range."""
    if not seconds:
        return "-"
    try:
        return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M:%S")
    except (OverflowError, ValueError, OSError):
        return "?"  # an upload can specify any time


def duration_text(seconds: float) -> str:
    """Format a duration for display, such as `420 µs` for 0.00042 and `1 d 2 h` for 93784."""
    if seconds < 0.001:
        return f"{seconds * 1_000_000:.0f} µs"
    if seconds < 1:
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
    right = [heading.startswith(">") for heading in headings]
    lines = [[heading.lstrip(">") for heading in headings], *(list(map(printable, row)) for row in rows)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join(
        "  ".join(
            cell.rjust(width) if is_right else cell.ljust(width)
            for cell, width, is_right in zip(line, widths, right, strict=True)
        ).rstrip()
        for line in lines
    )


class ProgressBar:
    """A progress bar on stderr, usable as a client's `on_progress` callback. It is shown only on a terminal.

    To show several client calls in one bar, pass their overall totals as `pages` and `total_bytes`. Before
    each call, set `shift_pages` and `shift_bytes` to the amount that the earlier calls transferred.
    """

    def __init__(self, label: str, *, pages: int | None = None, total_bytes: int | None = None) -> None:
        self._label = label
        self._pages = pages
        self._bytes = total_bytes
        self._bar: Bar | None = None
        self.shift_pages = 0
        self.shift_bytes = 0

    def __enter__(self) -> Self:
        if sys.stderr.isatty():
            self._bar = _bar()
            self._bar.start()
            self._task = self._bar.add_task(self._label, total=self._bytes, note="")
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            self._bar.stop()

    def __call__(self, update: "Progress") -> None:
        """Update the bar with the progress of an upload or download."""
        copies = f"; copies {update.copies_stored}/{update.copies}" if update.copies else ""
        pages, size = self.shift_pages + update.pages_done, self.shift_bytes + update.bytes_done
        self.show(pages, size, pages=self._pages or update.pages, total_bytes=update.bytes, note=copies)

    def show_pages(self, update: "Progress") -> None:
        """Update the bar with the progress of a call that transfers no bytes."""
        if self._bar is not None:
            left = f"{pages_text(update.pages - update.pages_done)} left"
            self._bar.update(self._task, completed=update.pages_done, total=update.pages, note=left)

    def show(
        self, pages_done: int, bytes_done: int, *, pages: int, total_bytes: int | None = None, note: str = ""
    ) -> None:
        if self._bar is not None:
            total = self._bytes or total_bytes
            self._bar.update(self._task, completed=bytes_done, total=total)
            [task] = self._bar.tasks
            left = left_text(pages - pages_done, bytes_done, total, task.speed)
            self._bar.update(self._task, note=left + note)


def left_text(pages: int, bytes_done: int, total_bytes: int | None, bytes_s: float | None) -> str:
    """Describe the remaining pages, bytes and time of a transfer, as far as they are known."""
    speed = f" at {bytes_text(bytes_s)}/s" if bytes_s else ""
    if total_bytes is None:
        return f"{bytes_text(bytes_done)} so far{speed}"
    left = max(0, total_bytes - bytes_done)
    if not left:
        # All bytes were sent, but the servers have not yet confirmed that they are on disk.
        return f"{pages_text(pages)} left"
    time = f", {duration_text(max(1, round(left / bytes_s)))}" if bytes_s else ""
    return f"{pages_text(pages)}, {bytes_text(left)}{time} left{speed}"


class StatusLine:
    """A progress line on stderr. It is overwritten on a terminal; elsewhere, each change is a new line."""

    def __init__(self) -> None:
        self._line = ""

    def show(self, line: str) -> None:
        if line != self._line:
            if sys.stderr.isatty():
                # Truncate the line, because a wrapped line cannot be overwritten.
                width = _width()
                print(f"{line[:width]:<{width}}", end="\r", file=sys.stderr, flush=True)
            else:
                print(line, file=sys.stderr, flush=True)
        self._line = line

    def clear(self) -> None:
        if sys.stderr.isatty():
            print(" " * _width(), end="\r", file=sys.stderr)


def _width() -> int:
    import shutil

    return shutil.get_terminal_size().columns - 1


def _bar() -> "Bar":
    from rich.console import Console
    from rich.progress import BarColumn, TextColumn
    from rich.progress import Progress as RichProgress

    return RichProgress(
        TextColumn("{task.description}"),
        BarColumn(),
        TextColumn("{task.fields[note]}"),
        console=Console(stderr=True),
        transient=True,
    )


def grouped(items: Sequence[Any], size: int) -> Iterator[Sequence[Any]]:
    """Yield consecutive slices of `items`, each with at most `size` elements."""
    for start in range(0, len(items), size):
        yield items[start : start + size]
