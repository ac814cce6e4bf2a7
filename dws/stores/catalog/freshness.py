"""The time at which a catalog on disk was last known to have every acknowledged change.

It is the modification time of an empty file, which can be updated on a full disk.
"""

import logging
from pathlib import Path
from typing import Final

_log = logging.getLogger("dws.balancer")

CONFIRMED_NAME: Final = "catalog.confirmed"


def confirm(directory: Path) -> None:
    """Record that the catalog in `directory` is current. A failure only makes the catalog look older."""
    try:
        (directory / CONFIRMED_NAME).touch()
    except OSError as error:
        _log.debug("cannot record that the catalog is current: %s", error)


def confirmed_at(directory: Path) -> float:
    """Return the Unix time of the last `confirm`, or 0 if there was none."""
    try:
        return (directory / CONFIRMED_NAME).stat().st_mtime
    except FileNotFoundError:
        return 0.0
