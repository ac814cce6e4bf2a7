"""Passes the warnings and errors in a host's log to its collector."""

import logging
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from dws.host.logs.collector import LogCollector
from dws.logs.entries import Batch, WarningEntry
from dws.logs.redaction import entry_text

_TEXT_MAX_CHARS: Final = 800
#: Matches a line of dws/runtime/log_format.py, and the message with which `dws serve` gives up.
_WARNING: Final = re.compile(r"\S+Z (WARNING|ERROR|CRITICAL) \S+: (.*)|dws: (warning|error): (.*)")
#: Matches the last line of a traceback, which names the exception.
_EXCEPTION: Final = re.compile(r"[A-Za-z_][\w.]*(: .*)?")
_TRACEBACK: Final = "Traceback (most recent call last):"


class HostWarnings(logging.Handler):
    """Takes the agent's own records as a log handler, and the lines that its nodes print."""

    def __init__(self, collector: LogCollector, host: str) -> None:
        super().__init__(logging.WARNING)
        self._collector = collector
        self._host = host
        self._in_traceback: set[str] = set()

    @contextmanager
    def installed(self) -> Iterator[None]:
        logger = logging.getLogger("dws")
        logger.addHandler(self)
        try:
            yield
        finally:
            logger.removeHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        cause = f": {record.exc_info[1]!r}" if record.exc_info else ""
        self._add("agent", record.levelname, record.getMessage() + cause)

    def note_line(self, node: str, line: str) -> None:
        if found := _WARNING.fullmatch(line):
            self._add(node, found[1] or found[3], found[2] or found[4] or "")
        elif line == _TRACEBACK:
            self._in_traceback.add(node)
        elif node in self._in_traceback and _EXCEPTION.fullmatch(line):
            self._in_traceback.discard(node)
            self._add(node, "error", line)

    def _add(self, node: str, level: str, text: str) -> None:
        entry = WarningEntry(time.time(), self._host, node, level.lower(), entry_text(text, _TEXT_MAX_CHARS))
        self._collector.add(Batch([entry]))
