"""The format of a node's log."""

import io
import logging

from dws.runtime.log_format import log_to


def test_page_name_cannot_add_a_log_entry_or_control_the_terminal(monkeypatch):
    monkeypatch.setattr(logging.root, "handlers", [])
    log_to(log := io.StringIO(), logging.getLevelName(logging.root.level))
    name = "/a\r\nERROR \x1b[2J\x9b"
    logging.getLogger("dws.store").error("lost %s:\n  details", name, exc_info=ValueError("/a\x1b"))
    logging.getLogger("shop").error("two\nlines")
    assert [line.rpartition("Z ERROR ")[2] for line in log.getvalue().splitlines()] == [
        r"dws.store: lost /a\r\nERROR \x1b[2J\x9b:", "  details", r"ValueError: /a\x1b", "shop: two", "lines",
    ]  # fmt: skip
