"""The limit on frames that cost the server work without moving a body, such as resets and pings."""

from typing import Final

BURST_FRAMES: Final = 2000
FRAMES_PER_S: Final = 200
#: A request takes one frame. Some clients add a priority, a window update and a reset to each.
_FRAMES_PER_RESPONSE: Final = 5
#: A client may acknowledge each part of a response in both of its windows, and add a ping.
_FRAMES_PER_PART: Final = 3
_SENT_BYTES_PER_FRAME: Final = 512


class FrameBudget:
    """A token bucket for one connection. Time refills it slowly, and useful work refills it at once.

    A client that receives its responses thus never runs out, however fast it is. One that resets its streams,
    or opens its window a few bytes at a time, does.
    """

    def __init__(self, now: float) -> None:
        self._left: float = BURST_FRAMES
        self._refilled_at = now

    def spend(self, frames: int, now: float) -> bool:
        """Count received frames. Return False if the client has exceeded its budget."""
        self._left = min(BURST_FRAMES, self._left + (now - self._refilled_at) * FRAMES_PER_S) - frames
        self._refilled_at = now
        return self._left >= 0

    def credit_data(self, size_bytes: int, *, is_whole_part: bool) -> None:
        """Count sent bytes. `is_whole_part` is True if they were all that the handler had produced."""
        self._left += size_bytes / _SENT_BYTES_PER_FRAME + _FRAMES_PER_PART * is_whole_part

    def credit_response(self) -> None:
        self._left += _FRAMES_PER_RESPONSE
