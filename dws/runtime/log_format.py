"""The log of a node or an agent: its format, its writer, and a limit on the rate of repeated messages."""

import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Final, TextIO

from dws.primitives.printable import printable_lines, printable_message

_WAIT_S: Final = 0.1
#: Beyond this many unwritten lines, the oldest are dropped.
_BACKLOG_MAX: Final = 10_000


class LogWriter:
    """Passes lines to `write` in a thread, so that a process keeps serving if its log hangs or fails.

    A caller waits briefly for its line, so that the line survives a crash that follows.
    """

    def __init__(self, write: Callable[[str], object]) -> None:
        self._write = write
        self._backlog: deque[str] = deque(maxlen=_BACKLOG_MAX)
        self._is_writing = threading.Lock()

    def write(self, line: str) -> None:
        self._backlog.append(line)
        if self._is_writing.acquire(blocking=False):
            try:
                (thread := threading.Thread(target=self._drain, name="dws-log", daemon=False)).start()
            except RuntimeError:  # the process is exiting, or has reached its limit of threads
                self._drain()
            else:
                thread.join(_WAIT_S)

    def _drain(self) -> None:
        while True:
            try:
                with suppress(OSError):
                    while self._backlog:
                        self._write(self._backlog.popleft())
            finally:
                self._is_writing.release()
            # A line may have arrived just before the release.
            if not (self._backlog and self._is_writing.acquire(blocking=False)):
                return


class _Formatter(logging.Formatter):
    """Escapes the control characters that page names bring into dws's messages. An app's own stay."""

    def format(self, record: logging.LogRecord) -> str:
        text = super().format(record)
        if not record.name.startswith("dws."):
            return text
        line = self.formatMessage(record)
        return printable_message(line) + printable_lines(text[len(line) :])  # The rest is a traceback.


class LimitedLog(logging.LoggerAdapter[logging.Logger]):
    """A log for a failure that repeats. It takes one message per interval, and counts the others."""

    def __init__(self, log: logging.Logger, interval_s: float) -> None:
        super().__init__(log)
        self._interval_s, self._next_at, self._skipped = interval_s, -inf, 0

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        if (now := time.monotonic()) < self._next_at:
            self._skipped += 1
            return
        more = f" (after {self._skipped:,} failures that were not logged)" if self._skipped else ""
        self._next_at, self._skipped = now + self._interval_s, 0
        super().log(level, f"{msg}{more}", *args, **kwargs)


def log_to(stream: TextIO, level: str, prefix: str = "") -> None:
    """Log one line per event, starting with `prefix` and the time in UTC."""
    handler = logging.StreamHandler(LogWriter(partial(print, end="", file=stream, flush=True)))
    line = f"{prefix}%(asctime)s.%(msecs)03dZ %(levelname)s %(name)s: %(message)s"
    formatter = _Formatter(line, "%Y-%m-%dT%H:%M:%S")
    formatter.converter = time.gmtime
    handler.setFormatter(formatter)
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
