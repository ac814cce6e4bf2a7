"""The progress bar of all long commands: one line on stderr, which is erased when the work ends.

The bar appears only on a terminal, never with --json, and only after a second. Commands just update its
counters. A thread draws them with rich, so the line stays current while a command waits for the cluster.
"""

import os
import stat
import sys
import threading
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple, Self, TypeVar

import click

from dws.cli import output
from dws.cli.session import Session
from patterns.zeromq.portable import is_foreground_job

if TYPE_CHECKING:
    import rich.progress

    from dws.sdk.client import Progress

_DELAY_S: Final = 1.0
_REDRAW_S: Final = 0.2
#: For the percentage and the remaining time, each page counts as this many bytes on top of its size.
_PAGE_BYTES: Final = 16 * 1024

_Item = TypeVar("_Item")


class Amount(NamedTuple):
    """A number of pages or other items, and their size. In a total, 0 means unknown."""

    items: float = 0
    size_bytes: float = 0

    def weight(self, total: "Amount") -> float:
        """Return the items and bytes as one number. A measure counts only if its total is known."""
        return self.items * _PAGE_BYTES * bool(total.items) + self.size_bytes * bool(total.size_bytes)


class ProgressBar:
    """A context manager that shows the progress of a command. It is also a client's `on_progress` callback.

    Args:
        total: The number of items, or 0 if it is unknown. The same goes for `total_bytes`.
        unit: The name of one item.
        prints_data: The command writes to stdout all the time. The bar is then shown only if stdout is a
            file, because a terminal or a pager would show both at once.
    """

    def __init__(
        self, label: str, total: int = 0, total_bytes: int = 0, *, unit: str = "file",
        prints_data: bool = False,
    ) -> None:  # fmt: skip
        self._is_shown = _has_terminal() and (not prints_data or _is_stdout_a_file())
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._keep_drawing, name="progress", daemon=True)
        self._reported = ""
        self._phase = 0
        self.begin(label, total, total_bytes, unit=unit)

    def __enter__(self) -> Self:
        if self._is_shown:
            self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Erase the bar, and stop drawing it."""
        self._ended.set()
        if self._is_shown:
            self._thread.join()

    def begin(self, label: str, total: int = 0, total_bytes: int = 0, *, unit: str = "file") -> None:
        """Start the next phase of the command, and count from zero."""
        self._label, self._unit, self._note = label, unit, ""
        self._phase += 1
        self._total = Amount(total, total_bytes)
        self._call_done = self._call_total = Amount()
        self.done = self.done_bytes = 0

    def advance(self, items: int = 1, size_bytes: int = 0) -> None:
        """Count finished work. It replaces what the last client call has reported."""
        self._call_done = Amount()
        self.done += items
        self.done_bytes += size_bytes

    def counting(self, items: Iterable[_Item]) -> Iterator[_Item]:
        """Yield the items, and count each one."""
        for item in items:
            yield item
            self.done += 1

    def __call__(self, update: "Progress") -> None:
        """Show the progress of the current client call on top of the finished work."""
        self._call_done = Amount(update.pages_done, update.bytes_done)
        if self._total.items <= 1:
            self._call_total = Amount(update.pages, update.bytes or 0)
        self._note = f"copies {update.copies_stored}/{update.copies}" if update.copies_stored else ""

    def show_share(self, label: str, share: float) -> None:
        """Show which part, from 0 to 1, of a phase without countable items is done."""
        if label != self._label:
            self.begin(label, 1)
        self._call_done = Amount(share)

    def report(self, text: str, done: int | None = None, total: int = 0, note: str = "") -> None:
        """Show the state of work that the balancer does, which the command only polls.

        The bar shows `done` of `total` and `note`, or without `done`, the `text`. If there is no bar, each
        new `text` is printed as a line, so that a log shows why the command is waiting.
        """
        if done is None:
            self._note = text
        else:
            if done < self.done or not self.done:
                self._phase += 1  # the earlier rate no longer applies
            self.done, self._total, self._note = done, Amount(total), note
        if not self._is_shown and text != self._reported:
            output.say(text)
        self._reported = text

    def say(self, text: str) -> None:
        output.say(output.printable(text))

    def warn(self, text: str) -> None:
        output.warn(output.printable(text))

    def _keep_drawing(self) -> None:
        if self._ended.wait(_DELAY_S):
            return
        display, phase = _rich_display(), 0

        def erase() -> None:
            with output.screen.lock, suppress(OSError):  # the terminal may have been closed
                display.live.stop()

        with suppress(OSError):  # the command continues without its terminal
            while not self._ended.is_set():
                if _is_in_foreground():
                    with output.screen.lock:
                        output.screen.erase_bar = erase
                        is_new_phase, phase = phase != self._phase, self._phase
                        self._draw(display, is_new_phase)
                self._ended.wait(_REDRAW_S)
        erase()

    def _draw(self, display: "rich.progress.Progress", is_new_phase: bool) -> None:
        done = Amount(self.done + self._call_done.items, self.done_bytes + self._call_done.size_bytes)
        total = Amount(*(own or called for own, called in zip(self._total, self._call_total, strict=True)))
        if is_new_phase:
            for old in display.task_ids:
                display.remove_task(old)
            display.add_task(output.printable(self._label), total=None, figures="")
        (task,) = display.tasks
        weight = done.weight(total if any(total) else done)
        figures = [*_figures(done, total, (task.speed or 0) / (weight or 1), self._unit), self._note]
        text = output.printable(", ".join(filter(None, figures)))
        display.update(task.id, total=total.weight(total) or None, completed=weight, figures=text)
        # A wrapped line cannot be erased, so leave space for an echoed "^C".
        display.console.width = (os.get_terminal_size(sys.stderr.fileno()).columns or 80) - 3
        display.start()
        display.console.show_cursor()  # a suspended or killed command would leave it hidden
        display.refresh()


def _rich_display() -> "rich.progress.Progress":
    # Imported late, because most commands end before the bar appears.
    from rich import progress
    from rich.console import Console
    from rich.table import Column

    remainder = Column(no_wrap=True, overflow="crop", ratio=1)
    return progress.Progress(
        progress.TextColumn("{task.description}", markup=False),
        progress.BarColumn(bar_width=15),
        progress.TaskProgressColumn(table_column=Column(no_wrap=True)),
        progress.TimeRemainingColumn(table_column=Column(no_wrap=True)),
        progress.TextColumn("{task.fields[figures]}", markup=False, table_column=remainder),
        console=Console(stderr=True), transient=True, auto_refresh=False, expand=True,
        redirect_stdout=False, redirect_stderr=False,
    )  # fmt: skip


def _figures(done: Amount, total: Amount, share_per_s: float, unit: str) -> Iterator[str]:
    """Yield the counts and the rate. `share_per_s` is the rate as a part of `done`."""
    if total.items > 1 and done.items <= total.items:
        yield f"{done.items:,}/{output.counted(int(total.items), unit)}"
    elif done.items >= 1:
        yield output.counted(int(done.items), unit)
    if done.size_bytes:
        of_total = f"/{output.bytes_text(total.size_bytes)}" * (done.size_bytes <= total.size_bytes)
        yield output.bytes_text(done.size_bytes) + of_total
    if share_per_s and done.size_bytes > done.items * _PAGE_BYTES:
        yield f"{output.bytes_text(done.size_bytes * share_per_s)}/s"
    elif share_per_s and total.items != 1:
        yield f"{done.items * share_per_s:,.0f}/s"


def _has_terminal() -> bool:
    context = click.get_current_context(silent=True)
    session = context.find_object(Session) if context else None
    return sys.stderr.isatty() and os.environ.get("TERM") != "dumb" and not (session and session.json)


def _is_stdout_a_file() -> bool:
    return stat.S_ISREG(os.fstat(sys.stdout.fileno()).st_mode)


def _is_in_foreground() -> bool:
    try:
        return is_foreground_job(sys.stderr.fileno())
    except OSError:
        return True  # not the controlling terminal, so no shell shares it
