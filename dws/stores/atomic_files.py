"""Atomic replacement of small files, which stay complete even after a power loss."""

import os
import sys
from pathlib import Path

from dws.stores.store_directory import sync_directory, sync_file


def write_atomic(path: Path, text: str | bytes, *, mode: int = 0o666, keep_owner: bool = False) -> None:
    """Durably replace the file's content with `text`. Readers see either the old file or the new one.

    The directory must exist, and only one writer may run at a time. `mode` is reduced by the umask. With
    `keep_owner`, root preserves the existing file's owner. Raises OSError or SyncFailed.
    """
    partial = path.with_name(path.name + ".new")
    # A temporary file left by a crash may have a different mode.
    partial.unlink(missing_ok=True)
    with open(partial, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
        if sys.platform != "win32" and keep_owner and path.exists():
            had = path.stat()
            os.fchown(file.fileno(), had.st_uid, had.st_gid)
        file.write(text.encode() if isinstance(text, str) else text)
        file.flush()
        # Sync before the rename, because a file system may persist the name long before the content.
        sync_file(file.fileno(), partial)
    partial.replace(path)
    sync_directory(path.parent)
