"""Checks that keep a new store from being created in the place of a disk that is not mounted."""

import os
import re
from pathlib import Path
from typing import Final

from dws.errors import Refused

_EXPECTED: Final = Path("/etc/fstab")
_MOUNTED: Final = Path("/proc/self/mounts")
_MOUNT_INFO: Final = Path("/proc/self/mountinfo")
_ESCAPE: Final = re.compile(r"\\([0-7]{3})")


def refuse_unmounted(directory: Path) -> None:
    """Raise Refused if a link or /etc/fstab puts the directory on a file system that is not mounted."""
    if directory.is_symlink() and not directory.exists():
        raise Refused(
            f"{directory} is a link to {directory.readlink()}, which is missing: mount its disk, or create"
            " that directory"
        )
    expected, mounted = _mount_point(directory, _EXPECTED), _mount_point(directory, _MOUNTED)
    if expected and mounted and not mounted.is_relative_to(expected):
        raise Refused(
            f"{directory} belongs on the disk at {expected}, which is not mounted: mount it, or remove it"
            f" from {_EXPECTED}"
        )


def is_anonymous_volume(directory: Path) -> bool:
    """Return True if the directory is a volume that Docker or Podman has created for one container."""
    if not os.access(_MOUNT_INFO, os.R_OK):
        return False
    source_and_target = rf"/[0-9a-f]{{64}}/_data {re.escape(str(directory))} "
    return re.search(source_and_target, os.fsdecode(_MOUNT_INFO.read_bytes())) is not None


def _mount_point(directory: Path, table: Path) -> Path | None:
    """Return the innermost mount point of the table that contains the directory, or None if it is unknown."""
    if not os.access(table, os.R_OK):
        return None
    rows = (line.split() for line in os.fsdecode(table.read_bytes()).splitlines())
    fields = (row[1] for row in rows if len(row) > 1 and not row[0].startswith("#"))
    points = (Path(_ESCAPE.sub(lambda match: chr(int(match[1], 8)), field)) for field in fields)
    return max(filter(directory.resolve().is_relative_to, points), default=None)
