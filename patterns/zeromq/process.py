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
import resource
from typing import Final

#: Smaller blocks are allocated from the heap, which reuses them. mallopt allows at most 32 MiB.
IN_HEAP_BYTES: Final = 4 << 20
#: Free memory that a heap keeps, enough for a few transfer windows. Any excess is returned to the kernel.
KEPT_BYTES: Final = 64 << 20

# From malloc.h.
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3


def prepare_process() -> None:
    """Tune this process's scheduling, memory allocator and open file limit, where the system allows it."""
    be_scheduled_in_batches()
    keep_freed_memory()
    open_many_files()


def be_scheduled_in_batches() -> bool:
    """Switch this process to SCHED_BATCH, and return True on success.

    Return False if that is not permitted, or if a non-default policy was already set, for example with chrt.
    """
    if os.sched_getscheduler(0) != os.SCHED_OTHER:
        return False
    try:
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    except PermissionError:
        return False
    return True


def keep_freed_memory() -> bool:
    """Make malloc keep freed memory for reuse. Return False and change nothing if libc is not glibc."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is None:
        return False
    return bool(mallopt(_M_MMAP_THRESHOLD, IN_HEAP_BYTES)) and bool(mallopt(_M_TRIM_THRESHOLD, KEPT_BYTES))


def release_freed_memory() -> None:
    """Return the free memory inside malloc's heaps to the kernel. Do nothing if libc is not glibc."""
    if (malloc_trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        malloc_trim(0)


def open_many_files() -> int:
    """Raise the soft limit on open files to the hard limit, and return that limit."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    return hard_limit
