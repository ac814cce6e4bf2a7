"""Where a process without a data directory keeps temporary files, and how much of a disk they may take."""

import os
import shutil
from pathlib import Path


def temporary_directory() -> Path:
    """Return a writable directory if there is one. /tmp comes last, because it is often kept in memory."""
    preferred = (os.environ.get("TMPDIR", ""), "/var/tmp")
    return Path(next((each for each in preferred if os.access(each, os.W_OK)), "/tmp"))


def usable_bytes(directory: Path) -> int:
    """Return a quarter of the free space, because pages may be stored on the same disk. Raises OSError."""
    return shutil.disk_usage(directory).free // 4
