"""The format of the log of a node or an agent, and a limit on the rate of repeated messages."""

import logging
import time
from math import inf
from typing import Any, TextIO

from dws.primitives.printable import printable_lines, printable_message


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
    handler = logging.StreamHandler(stream)
    line = f"{prefix}%(asctime)s.%(msecs)03dZ %(levelname)s %(name)s: %(message)s"
    formatter = _Formatter(line, "%Y-%m-%dT%H:%M:%S")
    formatter.converter = time.gmtime
    handler.setFormatter(formatter)
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
