"""Fencing for a resource protected by a distributed lock: uses with an outdated token are rejected.

Guarantees
  - Accepted fencing tokens never decrease. Once a newer holder has used the resource, older holders are
    rejected forever, however late their operations arrive.
  - If each token is given to only one holder, the operations of two holders therefore never interleave.
  - After `done`, late operations with the same token are rejected too.
Not guaranteed: that a holder with an expired grant is rejected before the next holder's first use. This is
harmless, because all its operations precede those of the next holder. A new holder should therefore present
its token first (and read), and only then write.

Store the highest token for as long as the data that it protects, and update both in the same transaction.
"""

from collections import Counter, deque
from typing import Final

from patterns.errors import LocalError, RemoteError

OPEN, IN_USE = "open", "in use"

#: (state, event) → next state. Unlisted pairs are rejected.
TRANSITIONS: Final[dict[tuple[str, str], str]] = {
    (OPEN, "newer number"): IN_USE,
    (IN_USE, "newer number"): IN_USE,
    (IN_USE, "same number"): IN_USE,
    (IN_USE, "done"): OPEN,
}

_HISTORY: Final = 32
_FENCE_MAX: Final = (1 << 128) - 1


class Resource:
    """Guards a shared resource by rejecting old fencing tokens. Pass the last stored token as `highest`."""

    def __init__(self, highest: int = 0) -> None:
        if not 0 <= highest <= _FENCE_MAX:
            raise LocalError(f"highest must be an unsigned 128-bit fencing token, got {highest}")
        self.state = OPEN
        self.highest = highest
        """The highest fencing token accepted so far. Report it to a holder that was rejected."""
        self.counters: Counter[str] = Counter()
        self._history: deque[str] = deque(maxlen=_HISTORY)

    def use(self, fence: int) -> bool:
        """Return True if an operation with this fencing token may proceed. Raise RemoteError if invalid."""
        self._validate_token(fence)
        if fence > self.highest:
            event = "newer number"
        elif fence == self.highest:
            event = "same number"
        else:
            event = "older number"
        return self._step(fence, event)

    def done(self, fence: int) -> bool:
        """Retire a fencing token when its holder has finished, so that late operations with it are rejected.

        Return False if it is not the current holder's token. Raise RemoteError if it is out of range.
        """
        self._validate_token(fence)
        return self._step(fence, "done" if fence == self.highest else "done by another")

    def _validate_token(self, fence: int) -> None:
        if not 0 < fence <= _FENCE_MAX:
            raise RemoteError(f"fencing token must be in [1, 2^128), got {fence}", self._history)

    def _step(self, fence: int, event: str) -> bool:
        after = TRANSITIONS.get((self.state, event))
        self._history.append(f"{fence:#x} {self.state} --{event}--> {after or 'refused'}")
        if after is None:
            self.counters[f"refused: {event}"] += 1
            return False
        self.state = after
        self.highest = max(self.highest, fence)
        self.counters[event] += 1
        return True

    def check(self) -> None:
        assert 0 <= self.highest <= _FENCE_MAX
        assert self.state == OPEN or self.highest > 0
