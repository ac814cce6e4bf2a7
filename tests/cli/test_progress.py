"""The progress bar: what it says, that it fits, and when it is drawn and erased."""

import os
import select
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

import click
import pytest

from dws.cli import output, progress
from dws.cli.progress import ProgressBar
from dws.cli.session import Session
from dws.sdk.client import Progress

ERASE = b"\r\x1b[K"


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "time", type("Clock", (), {"monotonic": staticmethod(lambda: 0.0)}))


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize(
    ("total", "done", "line"),
    [
        ((4000, 0), (1000, 0), "job [#####---------------]  25%  1,000/4,000 pages, 100/s, 30 s left"),
        ((0, 0), (1000, 0), "job  1,000 pages, 100/s, 10 s so far"),
        ((0, 0), (0, 0), "job  10 s so far"),
        ((1, 4 << 30), (0, 1 << 30),
         "job [####----------------]  24%  1.0 GiB/4.0 GiB, 102.4 MiB/s, 30 s left"),
        ((10, 0), (20, 0), "job [##############################] 100%  20 pages, 2/s, 10 s so far"),
    ],
)  # fmt: skip
def test_progress_line_shows_count_rate_and_time(
    total: tuple[int, int], done: tuple[int, int], line: str
) -> None:
    bar = ProgressBar("job", *total)
    bar.advance(*done)
    assert bar.line(75, 10.0) == line


@pytest.mark.usefixtures("clock")
def test_callback_progress_adds_to_finished_work_without_double_counting() -> None:
    bar = ProgressBar("job", 100)
    bar.advance(10)
    bar(Progress(5, 20, 0, None, 0, 0, ""))
    assert "15/100 pages" in bar.line(80, 1.0)
    bar.advance(20)
    assert "30/100 pages" in bar.line(80, 2.0)


def test_the_line_fits_any_width_and_keeps_the_remaining_time_longest() -> None:
    bar = ProgressBar("排水 \x1b[2J", 10_000_000, 2 << 30)
    bar.advance(1_234_567, 1 << 28)
    lines = {width: bar.line(width, time.monotonic() + 60) for width in range(120, 100, -1)}
    lines |= {width: bar.line(width, time.monotonic() + 60) for width in range(60, 0, -3)}
    assert all(len(line) <= width and line.isascii() and line.isprintable() for width, line in lines.items())
    assert "MiB" in lines[120] and "MiB" not in lines[57] and lines[57].endswith(" left")


@contextmanager
def terminal(monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """Make stderr a terminal, and yield the descriptor from which its output can be read."""
    ours, theirs = os.openpty()
    with open(ours, "rb"), open(theirs, "w", encoding="utf-8") as stderr, monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", stderr)
        patch.setenv("TERM", "xterm")
        yield ours


def read_until(descriptor: int, text: bytes) -> bytes:
    seen = b""
    while text not in seen:
        assert select.select([descriptor], [], [], 60.0)[0], seen
        seen += os.read(descriptor, 4096)
    return seen


def test_the_bar_is_erased_before_a_message_and_after_an_interrupt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "_DELAY_S", 0.0)
    with terminal(monkeypatch) as screen:
        with pytest.raises(KeyboardInterrupt), ProgressBar("first") as bar:
            read_until(screen, b"first")
            output.warn("careful")
            assert ERASE + b"dws: warning: careful" in read_until(screen, b"careful")
            bar.begin("second")
            read_until(screen, b"second")
            raise KeyboardInterrupt
        print("end", file=sys.stderr, flush=True)
        assert ERASE + b"end" in read_until(screen, b"end")


def test_a_short_command_draws_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "_DELAY_S", 3600.0)
    with terminal(monkeypatch) as screen:
        with ProgressBar("job") as bar:
            bar.report("waiting")
        output.say("end")
        assert read_until(screen, b"end").startswith(b"end")


def test_with_json_there_is_no_bar_and_reports_are_plain_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "_DELAY_S", 0.0)
    session = Session()
    session.flags["json"] = True
    with terminal(monkeypatch) as screen, click.Context(click.Command("job"), obj=session):
        with ProgressBar("job") as bar:
            bar.report("waiting")
            bar.report("waiting")
        output.say("end")
        assert read_until(screen, b"end").split() == [b"waiting", b"end"]
