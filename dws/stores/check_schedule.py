"""Decides when the next full check of a catalog or of a page store's index begins. It does no I/O."""

from math import inf
from typing import Final

from dws.protocol.config import Config

#: After a check, the pause is this many times as long as the check took.
_PAUSE_FACTOR: Final = 20
_PAUSE_MIN_S: Final = 1.0
_PAUSE_MAX_S: Final = 3_600.0
#: A catalog that was too large to check before the start is checked this much later.
_AFTER_START_S: Final = 60.0


class CheckSchedule:
    """A schedule of one check at a time. `is_checked` is True if the start included a full check."""

    def __init__(self, config: Config, now: float, *, is_checked: bool) -> None:
        self._every_s = config.scrub_interval_s if config.scrub_bytes_s else inf
        self._scrub_at = now + (self._every_s if is_checked else min(self._every_s, _AFTER_START_S))
        self._rested_at = now
        self._is_requested = self._is_urgent = self._serves_request = False

    def request(self) -> None:
        """Ask for a check that begins after this call."""
        self._is_requested = True

    def hurry(self) -> None:
        """Let the requested check begin without a pause."""
        self._is_urgent = self._is_requested

    def begins(self, now: float, *, needs_snapshot: bool = False) -> bool:
        """Return True if a check begins now. Call `ended` before asking again."""
        is_wanted = self._is_requested or needs_snapshot or now >= self._scrub_at
        if not (self._is_urgent or (is_wanted and now >= self._rested_at)):
            return False
        self._serves_request, self._is_requested, self._is_urgent = self._is_requested, False, False
        return True

    def ended(self, now: float, took_s: float, *, has_passed: bool) -> bool:
        """Record the end of a check. Return True if it passed, and `request` had asked for it."""
        self._rested_at = now + min(max(_PAUSE_FACTOR * took_s, _PAUSE_MIN_S), _PAUSE_MAX_S)
        if has_passed:
            self._scrub_at = now + self._every_s
        else:
            self._is_requested |= self._serves_request
        return has_passed and self._serves_request
