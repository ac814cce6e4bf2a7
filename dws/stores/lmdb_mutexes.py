"""Releases a mutex in an LMDB lock file that damage has locked, and for which processes would wait forever.

glibc records the thread that holds a robust mutex twice: in the lock word and in the owner field. The two
agree however long the thread waits for a slow disk, so a lasting difference means damage. A restart would not
be enough, because LMDB resets a lock file only if no other process has it open.

Releasing a mutex that was damaged while a thread held it does not endanger the data, because each store also
admits only one writer by itself.
"""

import ctypes
import mmap
import os
import struct
from pathlib import Path
from typing import Final

#: For each architecture, the number of the futex system call and the offsets of LMDB's two mutexes.
_PLATFORMS: Final = {"x86_64": (202, (8, 64)), "aarch64": (98, (8, 128))}
_SYS_FUTEX, MUTEX_OFFSETS = _PLATFORMS.get(os.uname().machine, (0, ()))
#: The start of glibc's pthread_mutex_t: the lock word, the owner and the kind.
_MUTEX: Final = struct.Struct("=I4xI4xI")
_WORD_BYTES: Final = 4
#: The kind of LMDB's mutexes. Any other value means an unknown layout, which is left alone.
_ROBUST_AND_SHARED: Final = 0x90
_THREAD_MASK: Final = (1 << 30) - 1
#: The kernel sets this bit when the holder dies. LMDB recovers from that by itself.
_OWNER_DIED: Final = 1 << 30
_FUTEX_WAKE: Final = 1
_ALL_WAITERS: Final = (1 << 31) - 1


class MutexWatch:
    """Watches lock files from a process that does not use their stores.

    A process that uses a store cannot watch it: a reader holds the GIL while it waits for the mutex, and
    closing the lock file would drop the POSIX locks that LMDB holds on it.
    """

    def __init__(self) -> None:
        self._suspects: dict[tuple[Path, int], bytes] = {}

    def release_damaged(self, lock_file: Path) -> bool:
        """Release the mutexes that the previous call also found damaged. Return True if there were any.

        A single observation proves nothing, because a thread sets the two fields one after the other.
        """
        try:
            content = lock_file.read_bytes()
        except FileNotFoundError:
            content = b""
        is_released = False
        for offset in MUTEX_OFFSETS:
            mutex = content[offset : offset + _MUTEX.size]
            if mutex == self._suspects.pop((lock_file, offset), None):
                _release(lock_file, offset)
                is_released = True
            elif len(mutex) == _MUTEX.size and _is_inconsistent(*_MUTEX.unpack(mutex)):
                self._suspects[lock_file, offset] = mutex
        return is_released


def _is_inconsistent(word: int, owner: int, kind: int) -> bool:
    is_locked = kind == _ROBUST_AND_SHARED and word != 0 and not word & _OWNER_DIED
    return is_locked and (owner == 0 or owner != word & _THREAD_MASK)


def _release(lock_file: Path, offset: int) -> None:
    """Unlock a mutex, and wake the threads of all processes that wait for it. Raises OSError."""
    with lock_file.open("r+b", buffering=0) as file:
        os.pwrite(file.fileno(), bytes(_WORD_BYTES), offset)
        # Only the kernel uses this map, so a truncated file cannot crash this process.
        with mmap.mmap(file.fileno(), offset + _WORD_BYTES) as mapped:
            address = ctypes.addressof(ctypes.c_char.from_buffer(mapped, offset))
            arguments = map(ctypes.c_long, (_SYS_FUTEX, address, _FUTEX_WAKE, _ALL_WAITERS))
            if ctypes.CDLL(None, use_errno=True).syscall(*arguments) < 0:
                raise OSError(code := ctypes.get_errno(), os.strerror(code), str(lock_file))
