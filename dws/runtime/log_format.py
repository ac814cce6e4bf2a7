"""The format of the log of a node or an agent."""

import logging
import time
from typing import TextIO


def log_to(stream: TextIO, level: str, prefix: str = "") -> None:
    """Log one line per event, starting with `prefix` and the time in UTC."""
    handler = logging.StreamHandler(stream)
    line = f"{prefix}%(asctime)s.%(msecs)03dZ %(levelname)s %(name)s: %(message)s"
    formatter = logging.Formatter(line, "%Y-%m-%dT%H:%M:%S")
    formatter.converter = time.gmtime
    handler.setFormatter(formatter)
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
