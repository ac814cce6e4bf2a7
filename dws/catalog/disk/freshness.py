"""The time at which a catalog on disk was last known to have every acknowledged change.

It is the modification time of an empty file, which can be updated on a full disk.
"""

import logging
import os
from pathlib import Path
from typing import Final

_log = logging.getLogger("dws.balancer")

CONFIRMED_NAME: Final = "catalog.confirmed"
NEVER: Final = 0.0


def confirm(directory: Path, at: float | None = None) -> None:
    """Record that the catalog is current, or was at the Unix time `at`. A failure keeps the earlier time."""
    file = directory / CONFIRMED_NAME
    try:
        if at != NEVER and not file.exists():
            file.touch()
        os.utime(file, None if at is None else (at, at))
    except OSError as error:
        _log.debug("cannot record that the catalog is current: %s", error)


def revoke(directory: Path) -> None:
    """Record that the catalog must not be served until the next `confirm`. Raises OSError."""
    if confirmed_at(directory) != NEVER:
        os.utime(directory / CONFIRMED_NAME, (NEVER, NEVER))


def confirmed_at(directory: Path) -> float:
    """Return the Unix time of the last `confirm`, or 0 if there was none."""
    try:
        return (directory / CONFIRMED_NAME).stat().st_mtime
    except FileNotFoundError:
        return NEVER


def freshest(*directories: Path) -> tuple[float, Path]:
    """Return the latest time at which one of these catalogs was confirmed, and its directory."""
    return max((confirmed_at(it), it) for it in directories)
