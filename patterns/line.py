"""Congestion control for one network link: the send window, the request size and the response timeout.

Guarantees
  - The window adapts to the link's bandwidth and latency. It starts at START_BYTES, and within a few round
    trips it keeps the link full with about QUEUE_S of queueing delay.
  - A piece (the data of one request) is at most an eighth of the window. Even a slow link therefore delivers
    several pieces per second, each showing that the peer is alive, and small requests never wait behind
    megabytes.
  - Concurrent transfers can each claim an equal share of the window, and always at least one piece.
  - A peer that keeps sending does not time out. A request counts as lost when nothing has arrived for
    `patience_s`, or when a much later request has already been answered.
Not guaranteed: fairness towards other programs on the same link. That is left to TCP.

The algorithm is delay-based, like TCP Vegas and LEDBAT, with one difference: if shrinking the window does not
reduce the delay, that delay becomes the new base latency. This adapts to a link whose latency has increased,
and prevents starvation by more aggressive flows.
"""

from math import inf
from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB

START_BYTES: Final = 64 * KIB
PIECE_MIN_BYTES: Final = 8 * KIB
PIECE_MAX_BYTES: Final = MIB
#: Maximum window on a low-latency link; more would only queue in memory. Further requests wait.
NEAR_BYTES: Final = 8 * MIB
#: Maximum window at a latency of 0.1 s or more. At 100 MB/s, this much is sent in 0.3 s.
FAR_BYTES: Final = 32 * MIB
_FAR_S: Final = 0.1
#: Target queueing delay on top of the link's latency: how long a small request waits behind bulk data.
QUEUE_S: Final = 0.2
#: Upper limit for the base latency. Any delay beyond it is treated as queueing.
_LATENCY_MAX_S: Final = 0.7
#: During slow start, each round trip grows the window to this fraction of the link's capacity, estimated from
#: the spacing of responses. The growth factor is clamped between the next two values.
_SLOW_START_SHARE: Final = 0.5
_GROWTH_MIN: Final = 2.0
_GROWTH_MAX: Final = 32.0
#: A response within this factor and margin of the fastest one does not indicate queueing.
_JITTER: Final = 1.25
_JITTER_S: Final = 0.005

#: One adjustment shrinks the window to no less than _SHRINK_MIN of its size. A cut by a factor between
#: _SHRINK_MIN and _SHRINK_CLEAR should remove our own queueing. If more than _SHRINKS_MAX such cuts are
#: needed in a row, the link's latency must have increased.
_SHRINK_MIN: Final = 0.25
_SHRINK_CLEAR: Final = 0.8
_SHRINKS_MAX: Final = 2

#: Timeout for the first response. Connecting to a distant host takes four round trips.
FIRST_PATIENCE_S: Final = 2.0
#: Lower limit for the timeout after the first response. It applies to peers that respond quickly.
PATIENCE_MIN_S: Final = 1.0
#: Upper limit for the timeout. Data flows again within 5 s, even if the next source is 300 ms away.
PATIENCE_MAX_S: Final = 3.5
#: A response that arrives within this time is still used, even if the request was retried elsewhere.
LATE_S: Final = 10.0
#: A request is considered lost to a broken connection once a request sent this much later has been answered.
_OVERTAKEN_S: Final = 1.0


class Line:
    """The congestion window and timeout for one direction of a connection.

    Raise `patience_min_s`, the minimum timeout, if responses can be slow for reasons other than the network.
    """

    def __init__(self, patience_min_s: float = PATIENCE_MIN_S) -> None:
        self.window_bytes = START_BYTES
        self.in_flight_bytes = 0
        self.patience_s = FIRST_PATIENCE_S
        """The current timeout: the peer is unresponsive if nothing arrives for this long."""
        self.users = 0
        """The number of data transfers that have requests in flight on this link."""
        self.wanting: set[Share] = set()
        """The data transfers that are waiting for free space in this link's congestion window."""
        self._patience_min_s = patience_min_s
        self._base_s = inf  # fastest response seen: the link's latency plus the time for one piece
        self._heard_at = -inf
        self._newest_at = -inf  # send time of the newest request that has been answered
        self._is_full = False
        self._shrinks = 0
        """How many times in a row the congestion window shrank enough to end any queueing that it caused."""
        # Statistics since the last window adjustment: the bytes, total latency and count of responses to
        # requests sent after it, and the peak bytes in flight.
        self._changed_at = -inf
        self._since_bytes = 0
        self._since_s = 0.0
        self._since_answers = 0
        self._since_peak_bytes = 0
        self._since_first = 0, 0.0  # size and arrival time of the first response

    @property
    def piece_bytes(self) -> int:
        """The maximum number of bytes to transfer in one request, always a power of two."""
        eighth = self.window_bytes // 8
        if eighth >= PIECE_MAX_BYTES:
            return PIECE_MAX_BYTES
        return max(PIECE_MIN_BYTES, 1 << (eighth.bit_length() - 1))

    @property
    def far_bytes(self) -> int:
        """The bytes in flight that fill the network link without queueing (its bandwidth-delay product)."""
        if self._base_s == inf:
            return 0
        base_s = min(self._base_s, _LATENCY_MAX_S)
        return int(self.window_bytes * base_s / (base_s + QUEUE_S))

    def ask(self, size_bytes: int) -> None:
        self.in_flight_bytes += size_bytes
        self._since_peak_bytes = max(self._since_peak_bytes, self.in_flight_bytes)

    def came(self, size_bytes: int, asked_at: float, now: float) -> None:
        """Record the response to a request sent at `asked_at`. Adapt the congestion window and timeout."""
        took_s = now - asked_at
        self.in_flight_bytes -= size_bytes
        self._heard_at = now
        self._newest_at = max(self._newest_at, asked_at)
        self._base_s = min(self._base_s, took_s)
        self.patience_s = min(PATIENCE_MAX_S, max(self._patience_min_s, PATIENCE_MIN_S + 3 * took_s))
        if asked_at >= self._changed_at:
            if not self._since_answers:
                self._since_first = size_bytes, now
            self._since_bytes += size_bytes
            self._since_s += took_s
            self._since_answers += 1
            if 2 * self._since_bytes >= self.window_bytes:
                self._adapt(took_s, now)

    def lost(self, size_bytes: int) -> None:
        """Stop counting a lost or cancelled request's bytes against the congestion window."""
        self.in_flight_bytes -= size_bytes

    def reset(self) -> None:
        """Reset the congestion window and latency estimate after a timeout, as the route may change."""
        self.window_bytes = START_BYTES
        self.patience_s = FIRST_PATIENCE_S
        self._base_s = inf
        self._is_full = False

    def silent_at(self, asked_at: float) -> float:
        """Return the time at which a request sent at `asked_at` times out."""
        if self._newest_at > asked_at + _OVERTAKEN_S:
            return -inf
        return max(self._heard_at, asked_at) + self.patience_s

    def _adapt(self, last_s: float, now: float) -> None:
        """Resize the congestion window from the latency and utilization seen since the last resize."""
        took_s = self._since_s / self._since_answers
        is_used = 2 * self._since_peak_bytes >= self.window_bytes
        change = (min(self._base_s, _LATENCY_MAX_S) + QUEUE_S) / max(took_s, 1e-6)
        self._shrinks = self._shrinks + 1 if _SHRINK_MIN < change < _SHRINK_CLEAR else 0
        if self._shrinks > _SHRINKS_MAX or (change < 1.0 and self.window_bytes <= 2 * PIECE_MIN_BYTES):
            # The delay is not caused by our own queueing, so use it as the new base latency.
            self._base_s = took_s
            self._shrinks = 0
            self._is_full = False
        elif is_used and not self._is_full and last_s <= self._base_s * _JITTER + _JITTER_S:
            self._resize(self._slow_start_growth(now))
        elif is_used or change < 1.0:
            self._is_full |= is_used
            self._resize(min(2.0, max(_SHRINK_MIN, change)))
        self._changed_at = now
        self._since_bytes = self._since_answers = 0
        self._since_s = 0.0
        self._since_peak_bytes = self.in_flight_bytes

    def _slow_start_growth(self, now: float) -> float:
        first_bytes, first_at = self._since_first
        rate = (self._since_bytes - first_bytes) / max(now - first_at, 1e-6)
        wanted_bytes = rate * (self._base_s + QUEUE_S) * _SLOW_START_SHARE
        return min(_GROWTH_MAX, max(_GROWTH_MIN, wanted_bytes / self.window_bytes))

    def _resize(self, change: float) -> None:
        far = min(1.0, self._base_s / _FAR_S)
        max_bytes = NEAR_BYTES + int((FAR_BYTES - NEAR_BYTES) * far)
        wanted_bytes = int(self.window_bytes * change)
        self.window_bytes = max(2 * PIECE_MIN_BYTES, min(max_bytes, wanted_bytes))


class Share:
    """One data transfer's share of the bytes that a network link allows in flight (its congestion window).

    Responses that arrive after `end()` are ignored.
    """

    __slots__ = ("_requests", "in_flight_bytes", "line")

    def __init__(self, line: Line) -> None:
        self.line = line
        self.in_flight_bytes = 0
        self._requests = 0

    @property
    def is_wanting(self) -> bool:
        """True if this transfer is waiting for space in the link's congestion window. A response to any
        transfer on the link can free space, so the caller should then try again to request data."""
        return self in self.line.wanting

    @property
    def is_rich(self) -> bool:
        """True if this transfer has at least its equal share of the link's congestion window in flight."""
        return self.in_flight_bytes * self.line.users >= self.line.window_bytes

    def room(self) -> int:
        """Return how many bytes this transfer may request now. Call it only if there is data to request.

        A transfer with nothing in flight may always send one request. A transfer that already has its fair
        share of the congestion window yields to waiting transfers that have less.
        """
        line = self.line
        left = line.window_bytes - line.in_flight_bytes
        if not self._requests:
            return max(line.piece_bytes, left)
        if left > 0 and not (self.is_rich and any(not each.is_rich for each in line.wanting)):
            return left
        line.wanting.add(self)
        return 0

    def ask(self, size_bytes: int) -> None:
        """Count a sent request for `size_bytes` of data against the link's congestion window."""
        self.line.wanting.discard(self)
        if not self._requests:
            self.line.users += 1
        self._requests += 1
        self.in_flight_bytes += size_bytes
        self.line.ask(size_bytes)

    def came(self, size_bytes: int, asked_at: float, now: float) -> None:
        """Record the response to a request sent at `asked_at`, which frees space in the congestion window."""
        if self._requests:
            self._release(size_bytes)
            self.line.came(size_bytes, asked_at, now)

    def end(self) -> None:
        """Stop counting this transfer's unanswered requests against the link's congestion window."""
        self.line.wanting.discard(self)
        if self._requests:
            self.line.lost(self.in_flight_bytes)
            self._requests = 1
            self._release(self.in_flight_bytes)

    def _release(self, size_bytes: int) -> None:
        self.in_flight_bytes -= size_bytes
        self._requests -= 1
        if not self._requests:
            self.line.users -= 1
