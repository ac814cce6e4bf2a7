"""Returns the memory that a burst of transfers has freed to the operating system.

glibc keeps freed memory unless it lies at the end of the heap. That saves page faults while a process is
busy, so the heap is trimmed only afterwards.
"""

import ctypes
import resource
from typing import Final

_EVERY_S: Final = 2.0
#: A process that uses less than this share of a core is quiet.
_QUIET_SHARE: Final = 0.1
#: With fewer page faults since the last trim, the heap has hardly grown.
_FAULTS_MIN: Final = 256

#: Other C libraries, such as musl, lack this function and return memory by themselves.
_malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)


class HeapTrimmer:
    def __init__(self) -> None:
        self._checked_at = self._cpu_s = 0.0
        self._faults = 0

    def tick(self, now: float) -> None:
        """Trim the heap if it has grown and the process is quiet. This can be called at any rate."""
        if (elapsed_s := now - self._checked_at) < _EVERY_S or _malloc_trim is None:
            return
        usage = resource.getrusage(resource.RUSAGE_SELF)
        cpu_s = usage.ru_utime + usage.ru_stime
        if cpu_s - self._cpu_s < elapsed_s * _QUIET_SHARE and usage.ru_minflt - self._faults >= _FAULTS_MIN:
            _malloc_trim(ctypes.c_size_t(0))
            self._faults = usage.ru_minflt
        self._checked_at, self._cpu_s = now, cpu_s
