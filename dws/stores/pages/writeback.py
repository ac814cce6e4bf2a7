"""Starts the writeback of a file early, with Linux's sync_file_range, which Python does not wrap."""

import ctypes
from typing import Final

#: SYNC_FILE_RANGE_WRITE. The flags that wait would consume a write error that the next sync must report.
_START_ONLY: Final = 2

_sync_file_range = ctypes.CDLL(None).sync_file_range
_sync_file_range.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)


def start_writeback(descriptor: int) -> None:
    """Ask the kernel to start writing a file's modified data to disk, and do not wait for it.

    This makes nothing durable and reports no errors. The caller must still sync the file.
    """
    _sync_file_range(descriptor, 0, 0, _START_ONLY)
