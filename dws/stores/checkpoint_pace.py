"""Decides how long changes that are durable in a log may wait for their checkpoint in LMDB.

A checkpoint writes about 50 KiB even for one small change, so occasional changes wait and share one. A burst
does not wait, because gateways read the checkpoints, and must ask a server for whatever those lack.
"""

from math import inf
from typing import Final

#: The longest wait for a checkpoint.
QUIET_S: Final = 20.0
#: A burst is this many changes more than the rate allows. Its end therefore counts as a burst too.
_BURST_CHANGES: Final = 8
_QUIET_CHANGES_PER_S: Final = 5.0


class CheckpointPace:
    """A leaky bucket that tells a burst of changes from occasional ones."""

    def __init__(self) -> None:
        self._due_at = 0.0  # the changes that a start has replayed do not wait again
        self._pending = self._level = self._noted_at = 0.0

    def due_at(self, pending: float, now: float) -> float:
        """Return when to write the `pending` changes since the last checkpoint. Call this after a change."""
        level = max(0.0, self._level - (now - self._noted_at) * _QUIET_CHANGES_PER_S)
        self._level = min(level + pending - self._pending, 2 * _BURST_CHANGES)
        self._pending, self._noted_at = pending, now
        self._due_at = min(self._due_at, now if self._level >= _BURST_CHANGES else now + QUIET_S)
        return self._due_at

    def written(self) -> None:
        self._due_at, self._pending = inf, 0.0
