"""Files that exist only in memory."""

import ctypes
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import BinaryIO, Final

from patterns.zeromq.interrupts import scratch

_MFD_CLOEXEC: Final = 1


def memory_file(label: str) -> BinaryIO:
    """Return a new, empty file that is on no disk. `label` appears in /proc. Raises OSError."""
    # Pythons that were built for an old C library, such as conda-forge's and uv's, lack os.memfd_create.
    descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(label.encode(), _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return os.fdopen(descriptor, "w+b")


@contextmanager
def secret_path(content: bytes) -> Iterator[str]:
    """Yield a path from which a library can read `content`. Raises OSError.

    On Linux, the content reaches no disk. Other systems keep it in a private temporary directory meanwhile.
    """
    if sys.platform == "linux":
        with memory_file("secret") as file:
            file.write(content)
            file.flush()
            yield f"/proc/self/fd/{file.fileno()}"
    else:
        with scratch("dws-") as directory:
            (directory / "secret").write_bytes(content)
            yield str(directory / "secret")
