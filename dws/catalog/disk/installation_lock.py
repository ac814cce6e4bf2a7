"""Keeps other processes from reading a catalog while its file is replaced.

A reader could otherwise pair the old file with LMDB's new lock file, which would then mislead the writer.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def installation_lock(directory: Path, *, is_reader: bool = False) -> Iterator[None]:
    """Lock a catalog's directory. A reader does not wait for the lock, but gets BlockingIOError."""
    if sys.platform == "win32":
        # Windows does not replace a file that is open.
        yield
        return
    import fcntl

    descriptor = os.open(directory, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB if is_reader else fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)
