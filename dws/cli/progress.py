"""The progress bar of all long commands: one line on stderr, which is erased when the work ends.

The bar appears only on a terminal, never with --json, and only after a second. Commands just update its
counters. A thread draws them, so the line stays current while a command waits for the cluster.
"""

import os
import stat
import sys
import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple, Self, TypeVar

import click

from dws.cli import output
from dws.cli.session import Session
from patterns.zeromq.portable import is_foreground_job

if TYPE_CHECKING:
    from dws.sdk.client import Progress

_DELAY_S: Final = 1.0
_REDRAW_S: Final = 0.2
#: Rates are averaged over this many redraws.
_SAMPLES: Final = 50
#: For the percentage and the remaining time, each page counts as this many bytes on top of its size.
_PAGE_BYTES: Final = 16 * 1024
_BAR_MIN: Final = 10
_BAR_MAX: Final = 30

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
        self, label: str, total: int = 0, total_bytes: int = 0, *, unit: str = "page",
        prints_data: bool = False,
    ) -> None:  # fmt: skip
        self._is_shown = _has_terminal() and (not prints_data or _is_stdout_a_file())
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._keep_drawing, name="progress", daemon=True)
        self._reported = ""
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
            output.transient_line.erase()

    def begin(self, label: str, total: int = 0, total_bytes: int = 0, *, unit: str = "page") -> None:
        """Start the next phase of the command, and count from zero."""
        self._samples: deque[tuple[float, Amount]] = deque([(time.monotonic(), Amount())], _SAMPLES)
        self._label, self._unit, self._note = label, unit, ""
        self._began = time.monotonic()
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
                self._samples = deque([(time.monotonic(), Amount(done))], _SAMPLES)
            self.done, self._total, self._note = done, Amount(total), note
        if not self._is_shown and text != self._reported:
            output.say(text)
        self._reported = text

    def say(self, text: str) -> None:
        output.say(output.printable(text))

    def warn(self, text: str) -> None:
        output.warn(output.printable(text))

    def _keep_drawing(self) -> None:
        wait_s = _DELAY_S
        # The terminal may be closed while the command continues.
        with suppress(OSError):
            while not self._ended.wait(wait_s):
                wait_s = _REDRAW_S
                # A wrapped line cannot be erased, so leave space for the cursor and an echoed "^C".
                width = (os.get_terminal_size(sys.stderr.fileno()).columns or 80) - 3
                if _is_in_foreground():
                    output.transient_line.draw(self.line(width, time.monotonic()))

    def line(self, width: int, now: float) -> str:
        """Return the bar in at most `width` columns, and take a sample for the rates."""
        done = Amount(self.done + self._call_done.items, self.done_bytes + self._call_done.size_bytes)
        total = Amount(*(own or called for own, called in zip(self._total, self._call_total, strict=True)))
        then, before = self._samples[0]
        self._samples.append((now, done))
        past_s = max(now - then, _REDRAW_S)
        rate = Amount(*(max(0, new - old) / past_s for new, old in zip(done, before, strict=True)))
        parts = [*_figures(done, total, rate, self._unit, now - self._began), (1, self._note)]
        share = min(1.0, done.weight(total) / total.weight(total)) if any(total) else None
        return _fitted(output.printable(self._label), share, parts, width)


def _figures(
    done: Amount, total: Amount, rate: Amount, unit: str, elapsed_s: float
) -> Iterator[tuple[int, str]]:
    """Yield the figures in their order, each with a rank. A narrow terminal omits the highest ranks."""
    has_large_items = done.size_bytes > done.items * _PAGE_BYTES
    if total.items > 1 and done.items <= total.items:
        yield 2 * has_large_items, f"{done.items:,}/{output.counted(int(total.items), unit)}"
    elif done.items >= 1:
        yield 2 * has_large_items, output.counted(int(done.items), unit)
    if done.size_bytes:
        of_total = f"/{output.bytes_text(total.size_bytes)}" * (done.size_bytes <= total.size_bytes)
        yield 0 if has_large_items else 3, output.bytes_text(done.size_bytes) + of_total
    if rate.size_bytes or (rate.items and total.items != 1):
        yield 2, f"{output.bytes_text(rate.size_bytes)}/s" if has_large_items else f"{rate.items:,.0f}/s"
    left = total.weight(total) - done.weight(total)
    if left > 0 and rate.weight(total):
        yield 1, f"{output.duration_text(max(1, round(left / rate.weight(total))))} left"
    else:
        yield 1, f"{output.duration_text(max(1, round(elapsed_s)))} so far"


def _fitted(label: str, share: float | None, parts: list[tuple[int, str]], width: int) -> str:
    """Join the label, the bar and as many of the ranked parts as fit."""
    percent = "" if share is None else f" {int(share * 100):>3}%"
    for rank_max in (3, 2, 1):
        text = output.printable(", ".join(part for rank, part in parts if part and rank <= rank_max))
        spare = width - len(f"{label}{percent}  {text}")
        if spare >= (_BAR_MIN + 3 if share is not None and rank_max == 3 else 0):
            break
    bar = ""
    if share is not None and spare >= _BAR_MIN + 3:
        # The size changes in steps, so that the bar does not twitch with every digit.
        size = min(_BAR_MAX, (spare - 3) // _BAR_MIN * _BAR_MIN)
        bar = f" [{'#' * int(share * size):-<{size}}]"
    # A character outside ASCII may take two columns.
    return f"{label}{bar}{percent}  {text}".encode("ascii", "replace").decode()[:width]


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
