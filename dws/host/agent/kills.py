"""Remembers the recent kills of a host's processes. There is no I/O."""

from collections import deque
from typing import Final

#: After this long without a kill, the cause counts as removed.
QUIET_S: Final = 900.0
_HOUR_S: Final = 3600.0
_KILLS_MAX: Final = 1_000


class RecentKills:
    """The times of the latest kills."""

    def __init__(self) -> None:
        self._times: deque[float] = deque(maxlen=_KILLS_MAX)

    def add(self, now: float, count: int = 1) -> None:
        self._times.extend([now] * min(count, _KILLS_MAX))

    def count(self, now: float) -> int:
        """Return the number of kills in the last hour, or 0 if there was none for QUIET_S."""
        if not self._times or now - self._times[-1] >= QUIET_S:
            return 0
        return sum(now - each < _HOUR_S for each in self._times)
