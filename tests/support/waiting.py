"""Waiting for what a test wants to see: for a condition, never for a time."""

import os
import signal
import threading
import time
from collections.abc import Callable
from typing import Any

#: A timeout that only a hang can reach.
WITHIN_S = 60.0


def until(condition: Callable[[], Any], what: str, within_s: float = 120.0, every_s: float = 0.01) -> Any:
    """Return the condition's first true value. Fail with `what` if there is none in time."""
    started, cpu_s = time.monotonic(), _cpu_s()
    while not (value := condition()):
        waited_s = time.monotonic() - started
        assert waited_s < within_s, f"waited {within_s:g} s in vain: {what}"
        # Long waits and costly conditions would otherwise take CPU time from the processes under test.
        before_s, cpu_s = cpu_s, _cpu_s()
        time.sleep(every_s + min(waited_s / 20, 0.2) + min(2 * (cpu_s - before_s), 1.0))
    return value


def _cpu_s() -> float:
    return time.thread_time() + os.times().children_user


def join_threads(name: str) -> None:
    """Wait until the threads with this name have ended."""
    until(lambda: all(it.name != name for it in threading.enumerate()), f"the threads {name} to end")


def suspend(pid: int) -> None:
    """Send SIGSTOP to a child process, and wait until all its threads have stopped.

    One thread receives the signal, and the others keep answering requests until that thread is scheduled.
    """
    os.kill(pid, signal.SIGSTOP)
    flags = os.WSTOPPED | os.WNOHANG | os.WNOWAIT
    until(lambda: os.waitid(os.P_PID, pid, flags), f"process {pid} to stop")
