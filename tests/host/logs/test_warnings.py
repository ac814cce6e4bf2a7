import io
import logging

from dws.host.link.messages import GetLog
from dws.host.logs.collector import HostWarnings, LogCollector
from dws.logs.query import Query
from dws.runtime.log_format import log_to
from tests.support.waiting import join_threads


def test_warnings_of_the_nodes_and_of_the_agent_are_kept_without_secrets(monkeypatch):
    collector, printed, node_log = LogCollector(), io.StringIO(), logging.getLogger("dws.webserver")
    warnings = HostWarnings(collector, "one")
    monkeypatch.setattr(logging.root, "handlers", [])
    monkeypatch.setattr(logging.root, "level", logging.root.level)
    log_to(printed, "info")
    node_log.info("started")
    node_log.warning("cannot reach http://bob:secret@example.org/")
    node_log.error("a write failed", exc_info=(OSError, error := raised(), error.__traceback__))
    join_threads("dws-log")
    for line in [*printed.getvalue().splitlines(), "Stray: line", "dws: error: the port is in use"]:
        warnings.note_line("webserver", line)
    with warnings.installed():
        logging.getLogger("dws.host").warning("the gateway\x1b exited")
    logging.getLogger("dws.host").warning("the agent has stopped")
    entries = collector.read(GetLog(Query())).excerpt.entries
    assert {(it.node, it.level, it.text) for it in entries} == {
        ("webserver", "warning", "cannot reach http://REDACTED@example.org/"),
        ("webserver", "error", "a write failed"),
        ("webserver", "error", "OSError: no disk"),
        ("webserver", "error", "the port is in use"),
        ("agent", "warning", "the gateway\\x1b exited"),
    }


def raised():
    try:
        raise OSError("no disk")
    except OSError as error:
        return error
