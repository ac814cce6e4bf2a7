"""The balancer's wall clock, which it does not trust for a while after a jump.

A wrong clock must not delete anything. After a jump, the clock therefore has two readings: what it shows, and
what it would show without the jump. Deadlines are set by the later reading and checked against the earlier.
"""

from math import inf
from typing import Final

#: If the wall clock moves by more than this against the monotonic clock between two ticks, it has jumped.
JUMP_S: Final = 60.0
#: The longest time for which a jump is not trusted, so that an operator can correct the clock.
HOLD_MAX_S: Final = 3600.0


class Clock:
    """Converts monotonic time to Unix time.

    Args:
        last_known: A Unix time that has certainly passed, or 0. The clock may have jumped while no balancer
            ran, so its first reading is compared with this time.
    """

    def __init__(self, last_known: float, now: float) -> None:
        self.is_set = False
        """False until a tick has supplied the wall clock. No reading is available before that."""
        # Both offsets are wall-clock time minus monotonic time.
        self._offset_s = 0.0
        self._trusted_offset_s = last_known - now if last_known else None
        self._doubted_until = -inf
        # The last offset that was not behind the trusted one. After a long downtime, it is the only record of
        # the true time if the clock then jumps back.
        self._later_offset_s = -inf

    def tick(self, wall: float, now: float) -> float:
        """Compare the wall clock with the monotonic time `now`, to detect a jump since the last call.

        Return the size of the jump in seconds, which is negative for a jump back, or 0 if there was none.
        """
        offset_s = wall - now
        jump_s = offset_s - self._offset_s if self.is_set else 0.0
        is_new = abs(jump_s) > JUMP_S or not self.is_set
        self._offset_s, self.is_set = offset_s, True
        error_s = 0.0 if self._trusted_offset_s is None else abs(offset_s - self._trusted_offset_s)
        if error_s > JUMP_S and is_new:
            self._doubted_until = now + min(error_s, HOLD_MAX_S)
        if error_s <= JUMP_S or now >= self._doubted_until:
            self._trusted_offset_s = offset_s
        assert self._trusted_offset_s is not None
        if offset_s >= self._trusted_offset_s:
            self._later_offset_s = offset_s
        return jump_s if abs(jump_s) > JUMP_S else 0.0

    def doubted_s(self, now: float) -> float:
        """Return for how much longer the clock is not trusted, or 0 if it is trusted."""
        return max(0.0, self._doubted_until - now) if self.is_doubted else 0.0

    @property
    def is_doubted(self) -> bool:
        return self._trusted_offset_s != self._offset_s

    def wall(self, now: float) -> float:
        """Return the Unix time that the clock shows."""
        assert self.is_set
        return now + self._offset_s

    def bounds(self, now: float) -> tuple[float, float]:
        """Return the earlier and the later reading. They are equal while the clock is trusted."""
        assert self._trusted_offset_s is not None
        trusted = now + self._trusted_offset_s
        return min(self.wall(now), trusted), max(now + self._later_offset_s, trusted)
