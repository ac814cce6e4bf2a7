"""Keeps other processes from opening a catalog or an index while its file is replaced.

A reader could otherwise pair the old file with LMDB's new lock file, which would then mislead the writer.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def installation_lock(directory: Path, *, is_reader: bool = False, waits: bool = True) -> Iterator[None]:
    """Lock a store's directory, which readers can share. Without `waits`, raise BlockingIOError if taken."""
    if sys.platform == "win32":
        # Windows does not replace a file that is open.
        yield
        return
    import fcntl

    descriptor = os.open(directory, os.O_RDONLY)
    try:
        mode = fcntl.LOCK_SH if is_reader else fcntl.LOCK_EX
        fcntl.flock(descriptor, mode if waits else mode | fcntl.LOCK_NB)
        yield
    finally:
        os.close(descriptor)
