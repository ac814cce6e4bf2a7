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
        self._behind_until: float | None = None

    def restart(self) -> None:
        """Note that a balancer starts or becomes the leader, and so has taken no reading yet."""
        self._behind_until = None

    def read(self, now: float) -> float:
        """Return the Unix time that the clock shows."""
        if self._behind_until is None:
            self._behind_until = inf if self.error_s < 0 else -inf
        elif self.error_s >= 0:
            self._behind_until = min(self._behind_until, now + _NOTICED_S)
        return true_time(now) + self.error_s

    def was_always_behind(self, now: float) -> bool:
        """Return True if all readings since the balancer's start were behind the true time."""
        return self._behind_until is not None and now < self._behind_until
