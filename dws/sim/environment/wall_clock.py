"""The wall clock of a simulated balancer's host, which a fault can set to a wrong time."""

from math import inf
from typing import Final

YEAR_S: Final = 365 * 86_400.0
#: The true Unix time at which the virtual clock shows 0.
_ORIGIN: Final = 1_800_000_000.0
#: A balancer uses a new reading within this time, because not each of its ticks looks at the clock.
_NOTICED_S: Final = 0.3


def true_time(now: float) -> float:
    """Return the true Unix time at the virtual time `now`."""
    return _ORIGIN + now


class WallClock:
    def __init__(self) -> None:
        self.error_s = 0.0
        """How far the clock is ahead of the true time. It is negative if the clock is behind."""
        self.restart()

    def restart(self) -> None:
        """Note that a balancer starts or becomes the leader, and so has taken no reading yet."""
        self._right_from = inf
        self._behind_until = -inf

    def read(self, now: float) -> float:
        """Return the Unix time that the clock shows."""
        noticed_at = now + _NOTICED_S
        if not self.error_s:
            self._right_from = min(self._right_from, noticed_at)
        self._behind_until = inf if self.error_s < 0 else min(self._behind_until, noticed_at)
        return true_time(now) + self.error_s

    def hides_downtime(self, now: float) -> bool:
        """Return True if the clock is behind and has not been right since the balancer's start.

        The balancer then cannot know how much time has passed since the last change of its catalog.
        """
        return now < min(self._right_from, self._behind_until)
