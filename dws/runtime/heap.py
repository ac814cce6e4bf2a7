"""Returns the memory that a burst of transfers has freed to the operating system.

Keeping freed memory saves page faults while a process is busy, so the heap is trimmed only afterwards.
"""

import resource
from typing import Final

from patterns.zeromq.process import release_freed_memory

_EVERY_S: Final = 2.0
#: A process that uses less than this share of a core is quiet.
_QUIET_SHARE: Final = 0.1
#: With fewer page faults since the last trim, the heap has hardly grown.
_FAULTS_MIN: Final = 256


class HeapTrimmer:
    def __init__(self) -> None:
        self._checked_at = self._cpu_s = 0.0
        self._faults = 0

    def tick(self, now: float) -> None:
        """Trim the heap if it has grown and the process is quiet. This can be called at any rate."""
        if (elapsed_s := now - self._checked_at) < _EVERY_S:
            return
        usage = resource.getrusage(resource.RUSAGE_SELF)
        cpu_s = usage.ru_utime + usage.ru_stime
        if cpu_s - self._cpu_s < elapsed_s * _QUIET_SHARE and usage.ru_minflt - self._faults >= _FAULTS_MIN:
            release_freed_memory()
            self._faults = usage.ru_minflt
        self._checked_at, self._cpu_s = now, cpu_s
