"""The rule that ends a run whose custom scenario hangs.

The built-in scenarios apply the timeout themselves. A custom one may block forever, and Python cannot stop
a thread. A client process therefore abandons such threads, and reports what was measured.
"""

from enum import Enum, auto
from math import inf
from typing import Final

#: A run without a duration has no deadline. It is stuck once nothing has happened for this many timeouts.
STALLED_TIMEOUTS: Final = 3
#: The time that threads get to finish after they were told to stop, which also ends their think time.
_STOP_S: Final = 2.0


class ScenarioHung(Exception):
    """A thread was still in the scenario's code when its run had to end."""


class Verdict(Enum):
    CONTINUE = auto()
    STOP = auto()
    ABANDON = auto()


class HangWatch:
    """Decides when a client process stops waiting for its threads."""

    def __init__(self, timeout_s: float, *, is_open: bool) -> None:
        self._timeout_s = timeout_s
        # With open-loop load, the last request may start one timeout late.
        self._overrun_s = 2 * timeout_s if is_open else timeout_s
        self._stop_at = self._abandon_at = inf
        self._completed = 0
        self._progress_at = -inf

    def interrupt(self, now: float) -> None:
        """Record that the run was told to end early."""
        self._stop_at = min(self._stop_at, now + self._timeout_s)

    def judge(self, now: float, *, ends_at: float, planned_at: float, completed: int) -> Verdict:
        """Return what to do with the unfinished threads.

        Args:
            ends_at: The end of the run's duration, or infinity.
            planned_at: The latest time until which a thread waits on purpose.
            completed: The number of requests that have succeeded or failed.
        """
        if completed != self._completed:
            self._completed, self._progress_at = completed, now
        stalled_at = max(self._progress_at, planned_at) + STALLED_TIMEOUTS * self._timeout_s
        if ends_at == inf and now >= stalled_at + _STOP_S:
            # Stopping the threads first could end the run short of its count without any failure.
            return Verdict.ABANDON
        if now < min(self._stop_at, ends_at + self._overrun_s):
            return Verdict.CONTINUE
        self._abandon_at = min(self._abandon_at, now + _STOP_S)
        return Verdict.ABANDON if now >= self._abandon_at else Verdict.STOP
