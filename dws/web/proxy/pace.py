"""Chooses the size of a body's parts from its speed. It does no I/O.

Large parts save CPU time, but a slow visitor would keep them in memory for seconds.
"""

from typing import Final

from dws.protocol.app_streams import PART_MAX_BYTES, PART_MIN_BYTES
from dws.protocol.limits import MIB

#: Parts grow with the bytes by which a body is ahead of this speed.
_FAST_BYTES_S: Final = MIB
#: A slow visitor's socket accepts bursts of a MiB, so parts grow this much more slowly after a wait.
_CAUTION: Final = 64
#: A part that takes this long shows that the visitor or the app is slow.
_WAIT_S: Final = 0.25


class Pace:
    """The speed of one body."""

    def __init__(self, now: float) -> None:
        self._moved_at = now
        self._lead_bytes = 0
        self._has_waited = False

    def moved(self, size_bytes: int, now: float) -> int:
        """Record that a part was passed on, and return the size for the next part."""
        took_s, self._moved_at = now - self._moved_at, now
        if took_s >= _WAIT_S:
            self._has_waited, self._lead_bytes = True, 0
        else:
            self._lead_bytes = max(0, self._lead_bytes + size_bytes - int(took_s * _FAST_BYTES_S))
        part_bytes = self._lead_bytes // _CAUTION if self._has_waited else self._lead_bytes
        return max(PART_MIN_BYTES, min(part_bytes, PART_MAX_BYTES))
