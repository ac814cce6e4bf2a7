"""Process-wide tuning for programs that handle many messages or large ones.

A program applies these settings once, before starting threads. Libraries must not apply them.

Scheduling: each message wakes an I/O thread or another process, which by default preempts the sender. On busy
CPUs that causes a context switch, with cold caches, for nearly every message. Under SCHED_BATCH the woken
thread waits for a free CPU or the end of the time slice (a few milliseconds), and then handles the
accumulated work in one batch. Nothing changes on an idle CPU.

Memory: glibc returns large freed blocks to the kernel, which must map and zero them again for the next frame.
For a stream of 1 MiB chunks, that costs more than copying the data. With these settings each heap (about one
per thread) keeps up to KEPT_BYTES of free memory.

Open files: each connection uses a file descriptor. The default soft limit of 1,024 exists for programs that
call select(2), and a process may raise it to the hard limit. libzmq aborts the whole process if it cannot get
a descriptor for one of its internal sockets.
"""

import ctypes
import os
import sys
from collections.abc import Callable
from typing import Final

#: Smaller blocks are allocated from the heap, which reuses them. mallopt allows at most 32 MiB.
IN_HEAP_BYTES: Final = 4 << 20
#: Free memory that a heap keeps, enough for a few transfer windows. Any excess is returned to the kernel.
KEPT_BYTES: Final = 64 << 20

#: macOS starts with 256 open files. It reports no hard limit, but may refuse more than OPEN_MAX.
_MACOS_FILES_MAX: Final = 10_240
#: The fixed limit of Windows' C library. Sockets do not count.
_WINDOWS_FILES_MAX: Final = 8192

# From malloc.h.
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8


def prepare_process() -> None:
    """Tune this process's scheduling, memory allocator and open file limit, where the system allows it."""
    be_scheduled_in_batches()
    keep_freed_memory()
    open_many_files()


def be_scheduled_in_batches() -> bool:
    """Switch this process to SCHED_BATCH, and return True on success.

    Return False if that is not permitted, or if a non-default policy was already set, for example with chrt.
    """
    if sys.platform != "linux":
        return False
    if os.sched_getscheduler(0) != os.SCHED_OTHER:
        return False
    try:
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    except PermissionError:
        return False
    return True


def keep_freed_memory() -> bool:
    """Make malloc keep freed memory for reuse. Return False and change nothing if libc is not glibc."""
    mallopt = _glibc_function("mallopt")
    if mallopt is None:
        return False
    return bool(mallopt(_M_MMAP_THRESHOLD, IN_HEAP_BYTES)) and bool(mallopt(_M_TRIM_THRESHOLD, KEPT_BYTES))


def limit_heaps(count: int) -> None:
    """Limit malloc to `count` heaps (arenas) for all threads. Do nothing if libc is not glibc."""
    if (mallopt := _glibc_function("mallopt")) is not None:
        mallopt(_M_ARENA_MAX, count)


def release_freed_memory() -> None:
    """Return the free memory inside malloc's heaps to the kernel. Do nothing if libc is not glibc."""
    if (malloc_trim := _glibc_function("malloc_trim")) is not None:
        malloc_trim(0)


def _glibc_function(name: str) -> Callable[..., int] | None:
    return getattr(ctypes.CDLL(None), name, None) if sys.platform == "linux" else None


def open_many_files() -> int:
    """Raise the soft limit on open files as far as the system allows, and return the new limit."""
    if sys.platform == "win32":
        return _WINDOWS_FILES_MAX
    import resource

    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = max(soft_limit, min(hard_limit, _MACOS_FILES_MAX)) if sys.platform == "darwin" else hard_limit
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard_limit))
    return limit
