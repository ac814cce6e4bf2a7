"""The progress bar: what it says, that it fits, and when it is drawn and erased."""

import os
import re
import select
import sys
import termios
from collections.abc import Iterator
from contextlib import contextmanager

import click
import pytest

from dws.cli import output, progress
from dws.cli.progress import ProgressBar
from dws.cli.session import Session
from dws.sdk.client import Progress

ERASE = b"\x1b[2K"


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


@pytest.mark.parametrize(
    ("total", "done", "parts"),
    [
        ((4000, 0), (1000, 0), [b" 25%", b"1,000/4,000 files"]),
        ((0, 0), (1000, 0), [b" 1,000 files"]),
        ((0, 4 << 30), (0, 1 << 30), [b" 25%", b"1.0 GiB/4.0 GiB"]),
        ((10, 0), (20, 0), [b"100%", b" 20 files"]),
    ],
)
def test_bar_shows_the_share_and_the_count(monkeypatch, total, done, parts):
    monkeypatch.setattr(progress, "_DELAY_S", 0.0)
    with terminal(monkeypatch) as screen:
        bar = ProgressBar("job", *total)
        bar.advance(*done)
        with bar:
            assert parts[0] in read_until(screen, parts[-1])


def test_bar_shows_a_rate_while_the_work_advances(monkeypatch):
    monkeypatch.setattr(progress, "_DELAY_S", 0.0)
    with terminal(monkeypatch) as screen, ProgressBar("job", 100) as bar:
        seen = b""
        for done in range(10, 50, 10):
            bar.advance(10)
            seen = read_until(screen, b"%d/100 files" % done)
        assert re.search(rb"40/100 files, \d+/s", seen + read_until(screen, b"/s"))


def test_callback_progress_adds_to_finished_work_without_double_counting(monkeypatch):
    monkeypatch.setattr(progress, "_DELAY_S", 0.0)
    with terminal(monkeypatch) as screen, ProgressBar("job", 100) as bar:
        bar.advance(10)
        bar(Progress(5, 20, 0, None, 0, 0, ""))
        read_until(screen, b"15/100 files")
        bar.advance(20)
        assert b"35/100" not in read_until(screen, b"30/100 files")


@pytest.mark.parametrize("columns", [20, 50, 80])
def test_bar_is_one_line_that_fits_the_terminal_and_escapes_its_label(monkeypatch, columns):
    monkeypatch.setattr(progress, "_DELAY_S", 0.0)
    with terminal(monkeypatch) as screen:
        termios.tcsetwinsize(screen, (24, columns))
        bar = ProgressBar("[/b] \x1b[2J", 10_000_000, 2 << 30)
        bar.advance(1_234_567, 1 << 28)
        with bar:
            seen = read_until(screen, ERASE).decode(errors="ignore")
    assert "\x1b[2J" not in seen and "\n" not in seen
    assert all(len(line) <= columns - 3 for line in re.sub(r"\x1b\[[?\d;]*\w", "", seen).split("\r"))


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
