"""The format of the log of a node or an agent."""

import logging
import time
from typing import TextIO

from dws.primitives.printable import printable_lines, printable_message


class _Formatter(logging.Formatter):
    """Escapes the control characters that page names bring into dws's messages. An app's own stay."""

    def format(self, record: logging.LogRecord) -> str:
        text = super().format(record)
        if not record.name.startswith("dws."):
            return text
        line = self.formatMessage(record)
        return printable_message(line) + printable_lines(text[len(line) :])  # The rest is a traceback.


def log_to(stream: TextIO, level: str, prefix: str = "") -> None:
    """Log one line per event, starting with `prefix` and the time in UTC."""
    handler = logging.StreamHandler(stream)
    line = f"{prefix}%(asctime)s.%(msecs)03dZ %(levelname)s %(name)s: %(message)s"
    formatter = _Formatter(line, "%Y-%m-%dT%H:%M:%S")
    formatter.converter = time.gmtime
    handler.setFormatter(formatter)
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
