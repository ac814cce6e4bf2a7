"""The format of a node's log."""

import io
import logging
import threading
from types import SimpleNamespace

from dws.runtime import log_format
from dws.runtime.log_format import log_to
from tests.support.waiting import WITHIN_S, join_threads


def test_page_name_cannot_add_a_log_entry_or_control_the_terminal(monkeypatch):
    monkeypatch.setattr(logging.root, "handlers", [])
    log_to(log := io.StringIO(), logging.getLevelName(logging.root.level))
    name = "/a\r\nERROR \x1b[2J\x9b"
    logging.getLogger("dws.store").error("lost %s:\n  details", name, exc_info=ValueError("/a\x1b"))
    logging.getLogger("shop").error("two\nlines")
    join_threads("dws-log")
    assert [line.rpartition("Z ERROR ")[2] for line in log.getvalue().splitlines()] == [
        r"dws.store: lost /a\r\nERROR \x1b[2J\x9b:", "  details", r"ValueError: /a\x1b", "shop: two", "lines",
    ]  # fmt: skip


def test_limited_log_takes_one_message_per_interval_and_counts_the_others(monkeypatch, caplog):
    log = log_format.LimitedLog(logging.getLogger("dws.test"), 10.0)
    for now in (0, 1, 9, 10, 20):
        monkeypatch.setattr(log_format, "time", SimpleNamespace(monotonic=lambda now=now: now))
        log.warning("failed at %d", now)
    assert caplog.messages == [
        "failed at 0",
        "failed at 10 (after 2 failures that were not logged)",
        "failed at 20",
    ]


def test_log_that_hangs_delays_nobody_and_then_gets_its_newest_lines(monkeypatch):
    monkeypatch.setattr(log_format, "_BACKLOG_MAX", 2)
    is_writing, is_thawed, written = threading.Event(), threading.Event(), []

    def write(line):
        is_writing.set()
        assert is_thawed.wait(WITHIN_S)
        written.append(line)

    writer = log_format.LogWriter(write)
    writer.write("a")
    assert is_writing.wait(WITHIN_S)
    for line in "bcd":
        writer.write(line)
    assert not written
    is_thawed.set()
    join_threads("dws-log")
    assert written == ["a", "c", "d"]
