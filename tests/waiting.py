"""Waiting for what a test wants to see: for a condition, never for a time."""

import os
import signal
import time
from collections.abc import Callable
from typing import Any


def until(condition: Callable[[], Any], what: str, within_s: float = 120.0, every_s: float = 0.01) -> Any:
    """The condition's first true value; fails, saying what was waited for, when the time is over."""
    give_up = time.monotonic() + within_s
    children_cpu_s = os.times().children_user
    while not (value := condition()):
        assert time.monotonic() < give_up, f"waited {within_s:g} s in vain: {what}"
        # A condition that runs a command would otherwise take a whole core from the processes under test.
        before_s, children_cpu_s = children_cpu_s, os.times().children_user
        time.sleep(every_s + min(2 * (children_cpu_s - before_s), 1.0))
    return value


def suspend(pid: int) -> None:
    """Send SIGSTOP to a child process, and wait until all its threads have stopped.

    One thread receives the signal, and the others keep answering requests until that thread is scheduled.
    """
    os.kill(pid, signal.SIGSTOP)
    flags = os.WSTOPPED | os.WNOHANG | os.WNOWAIT
    until(lambda: os.waitid(os.P_PID, pid, flags), f"process {pid} to stop")
