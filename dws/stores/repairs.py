"""Tells the operator about damage that a node has found in its own files."""

import logging
from pathlib import Path

_log = logging.getLogger("dws.stores")


def report_repair(directory: Path, repaired: str, lost: str = "") -> None:
    """Report one finished repair in the data directory of a node or a host.

    Args:
        repaired: What was damaged, and where it was restored from.
        lost: What is gone for good, if anything.
    """
    _log.warning("%s: %s. %s", directory, repaired, f"Lost: {lost}" if lost else "Nothing was lost")
