"""Files that exist only in memory."""

import ctypes
import os
from typing import BinaryIO, Final

_MFD_CLOEXEC: Final = 1


def memory_file(label: str) -> BinaryIO:
    """Return a new, empty file that is on no disk. `label` appears in /proc. Raises OSError."""
    # Pythons that were built for an old C library, such as conda-forge's and uv's, lack os.memfd_create.
    descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(label.encode(), _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return os.fdopen(descriptor, "w+b")
