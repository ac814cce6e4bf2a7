"""CPU scheduling that lets a visitor's request run at once, even while bulk work occupies all cores.

Nodes run under SCHED_BATCH, so a woken thread waits for the end of another one's time slice. That saves CPU
time in a busy process. In a process with few visitors, it only adds milliseconds to each step of a request.
"""

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

_EVERY_S: Final = 0.2
#: From this share of a core on, a process handles its messages in batches.
_BUSY_SHARE: Final = 0.6
#: This niceness gives a third of the normal CPU share. With less, the bulk worker would be slow to confirm
#: cache invalidations, for which every write waits.
_BULK_NICENESS: Final = 5


def give_way() -> None:
    """Lower this process's share of a contended CPU. Call it before starting threads."""
    os.nice(_BULK_NICENESS)
    if os.getsid(0) == os.getpid():
        # Outside a CPU cgroup, many kernels weigh sessions instead of processes. Others lack this file.
        with suppress(OSError):
            Path("/proc/self/autogroup").write_text(str(_BULK_NICENESS), "ascii")


class Preemption:
    """Chooses the scheduling policy by the process's load. It does nothing unless that is SCHED_BATCH now."""

    def __init__(self, now: float) -> None:
        self._policy = os.sched_getscheduler(0)
        self._is_on = self._policy == os.SCHED_BATCH
        self._checked_at, self._cpu_s = now, time.process_time()

    def tick(self, now: float) -> None:
        if not self._is_on or (elapsed_s := now - self._checked_at) < _EVERY_S:
            return
        cpu_s = time.process_time()
        policy = os.SCHED_BATCH if cpu_s - self._cpu_s >= elapsed_s * _BUSY_SHARE else os.SCHED_OTHER
        self._checked_at, self._cpu_s = now, cpu_s
        if policy != self._policy:
            # If a thread has just ended or no descriptor is free, the next tick tries again.
            with suppress(OSError):
                for thread in os.listdir("/proc/self/task"):
                    os.sched_setscheduler(int(thread), policy, os.sched_param(0))
                self._policy = policy
