"""The rule that tells a transfer that makes progress from one that only holds on to resources."""

from typing import Final

#: The longest pause of a client, as in nginx. A train's passage through a tunnel is shorter.
PAUSE_MAX_S: Final = 60.0
#: The lowest lasting rate of a client, as in Apache's mod_reqtimeout.
RATE_MIN_BYTES_S: Final = 500


class MinimumRate:
    """A credit of waiting time. Waiting uses it up, and each byte earns some back, up to `pause_s`."""

    __slots__ = ("_pause_s", "_rate_bytes_s", "left_s")

    def __init__(self, pause_s: float = PAUSE_MAX_S, rate_bytes_s: int = RATE_MIN_BYTES_S) -> None:
        self.left_s = self._pause_s = pause_s
        self._rate_bytes_s = rate_bytes_s

    def update(self, waited_s: float, moved_bytes: int) -> bool:
        """Count a wait, and the bytes that moved during it. Return False if no credit is left."""
        self.left_s = max(0.0, min(self._pause_s, self.left_s - waited_s + moved_bytes / self._rate_bytes_s))
        return self.left_s > 0
