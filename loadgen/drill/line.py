"""A line between two places: so many bytes a second each way, so far away, with a router's queue before it.

What lives here: when bytes that are given to a line arrive. What must not: sockets, clocks, and whose turn it
is to give it some (relay.py).

A way takes bytes as long as its queue has room, `QUEUE_S` of its rate. They leave it one after the other, at
the rate, and arrive `delay_s` later. So a full queue makes all senders wait that long, as on a line
at home. Headers are not counted.
"""

from typing import Final

FORWARD: Final = "forward"
BACK: Final = "back"
OTHER: Final = {FORWARD: BACK, BACK: FORWARD}

QUEUE_S: Final = 0.2
#: What is given to a line at a time: so much of its time, within these bounds.
_PIECE_S: Final = 0.01
_PIECE_LEAST_BYTES: Final = 1400
_PIECE_MOST_BYTES: Final = 1 << 16
#: What one connection may have on its way, or waiting for a receiver that does not read: what fits on the
#: line, and this time of it, or these bytes, more.
_WINDOW_S: Final = 0.1
_WINDOW_BYTES: Final = 1 << 16
#: The same where there is no rate.
_UNBOUNDED_BYTES: Final = 1 << 20
_UNBOUNDED_BYTES_S: Final = 200_000_000


class Way:
    """One direction. delay_s: added to every byte. bytes_s: the rate of all connections together; 0:
    unbounded. passed_bytes: taken so far."""

    def __init__(self, bytes_s: float = 0.0, delay_s: float = 0.0) -> None:
        self.delay_s = delay_s
        self.bytes_s = bytes_s
        self.passed_bytes = 0
        self._free_at = 0.0  # when the last byte of the queue will have left it

    def room_at(self, now: float) -> float:
        """When the next piece is taken: now, or later."""
        return max(now, self._free_at - QUEUE_S) if self.bytes_s else now

    def carry(self, size: int, now: float) -> float:
        """Take these bytes; when they arrive."""
        self.passed_bytes += size
        if not self.bytes_s:
            return now + self.delay_s
        self._free_at = max(self._free_at, now) + size / self.bytes_s
        return self._free_at + self.delay_s

    @property
    def piece_bytes(self) -> int:
        if not self.bytes_s:
            return _PIECE_MOST_BYTES
        return max(_PIECE_LEAST_BYTES, min(_PIECE_MOST_BYTES, int(self.bytes_s * _PIECE_S)))

    @property
    def window_bytes(self) -> int:
        if not self.bytes_s:
            return int(_UNBOUNDED_BYTES + self.delay_s * _UNBOUNDED_BYTES_S)
        return int(_WINDOW_BYTES + self.bytes_s * (self.delay_s + QUEUE_S + _WINDOW_S))
