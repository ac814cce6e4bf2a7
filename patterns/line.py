"""How much may be under way on a line, in pieces of what size, and when its other end is silent.

What lives here: the window of one way of one connection, its shares for concurrent transfers, and how
long an answer is waited for. What must not: sockets, clocks, what is moved.

Guarantees
  - What is under way follows the line: from START_BYTES, in a few round trips, to as much as keeps it full
    with QUEUE_S of waiting, whatever its rate and its distance.
  - Pieces are an eighth of that at the most. So even a slow line brings several a second, each of which tells
    that the other end is there, and small questions never wait behind megabytes.
  - A small transfer beside a large one gets its turn: each has an equal share if it wants it, and
    always one piece.
  - A peer that sends is not silent. What was asked for is lost when nothing has come for `patience_s`,
    or when something has that was asked for long after it.
What it cannot promise: a fair share of a line that other programs use, too. That is TCP's business.

The rule is that of delay-based congestion control (Vegas, LEDBAT), with one difference: if answers come as
late with less under way, the line is taken to be as long as that. So one that has become longer is learned,
and a transfer that shares it with greedy others is not starved.
"""

from math import inf
from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB

START_BYTES: Final = 64 * KIB
PIECE_MIN_BYTES: Final = 8 * KIB
PIECE_MAX_BYTES: Final = MIB
#: Under way on a near line at the most: more would only wait in memory.
NEAR_BYTES: Final = 8 * MIB
#: … and on one that is 0.1 s long or more: 100 MB/s have so much on the way in 0.3 s.
FAR_BYTES: Final = 32 * MIB
_FAR_S: Final = 0.1
#: What is under way beyond what the line itself holds, as a time: so long do questions wait behind it.
QUEUE_S: Final = 0.2
#: No line is longer; what takes longer waits in a queue.
_LONGEST_S: Final = 0.7
#: Until the line is full the window grows in each round trip to this share of what the line seems to take, by
#: how closely answers follow one another; but between these bounds.
_FIRST_SHARE: Final = 0.5
_FIRST_LEAST: Final = 2.0
_FIRST_MOST: Final = 32.0
#: An answer this much later than the quickest one does not tell of a queue.
_JITTER: Final = 1.25
_JITTER_S: Final = 0.005

#: The window is cut to this share at the least. If it was cut to less than _LESS, and not so far, what is
#: under way should be right: where it still is not, _TIMES_LESS times in a row, the line is longer than it
#: was.
_LEAST: Final = 0.25
_LESS: Final = 0.8
_TIMES_LESS: Final = 2

#: How long the first answer is waited for: a connection to a far host takes four round trips.
FIRST_PATIENCE_S: Final = 2.0
PATIENCE_MIN_S: Final = 1.0
#: With those four round trips to the next holder, 300 ms away, it is under 5 s until bytes come again.
PATIENCE_MAX_S: Final = 3.5
#: What somebody else was asked for meanwhile is taken all the same if it comes within this time.
LATE_S: Final = 10.0
#: What was asked for so long before something that has come is lost, with a connection that broke.
_OVERTAKEN_S: Final = 1.0


class Line:
    """One way of one connection. patience_min_s: more, where answers are also late for other reasons."""

    def __init__(self, patience_min_s: float = PATIENCE_MIN_S) -> None:
        self.window_bytes = START_BYTES
        self.in_flight_bytes = 0
        self.patience_s = FIRST_PATIENCE_S
        """How long nothing may come until the other end is silent."""
        self.users = 0
        """Shares with something under way."""
        self.wanting: set[Share] = set()
        """Those that found no room for more."""
        self._patience_min_s = patience_min_s
        self._least_s = inf  # the quickest answer: how long the line is, and a piece
        self._heard_at = -inf
        self._newest_at = -inf  # when that was asked for which has come, of all the last
        self._is_full = False
        self._times_less = 0
        """How often in a row the window was cut to what should have had answers come in time."""
        # Since the window was changed last: what has come of that which was asked for after it, and how long
        # it took, all answers together; and the most that was under way.
        self._changed_at = -inf
        self._since_bytes = 0
        self._since_s = 0.0
        self._since_answers = 0
        self._since_most_bytes = 0
        self._since_first = 0, 0.0  # the first answer: its bytes, and when it came

    @property
    def piece_bytes(self) -> int:
        """What one request should move at the most: a power of two."""
        eighth = self.window_bytes // 8
        if eighth >= PIECE_MAX_BYTES:
            return PIECE_MAX_BYTES
        return max(PIECE_MIN_BYTES, 1 << (eighth.bit_length() - 1))

    @property
    def far_bytes(self) -> int:
        """What of the window is there since the line is long."""
        if self._least_s == inf:
            return 0
        least_s = min(self._least_s, _LONGEST_S)
        return int(self.window_bytes * least_s / (least_s + QUEUE_S))

    def ask(self, size_bytes: int) -> None:
        self.in_flight_bytes += size_bytes
        self._since_most_bytes = max(self._since_most_bytes, self.in_flight_bytes)

    def came(self, size_bytes: int, asked_at: float, now: float) -> None:
        """What was asked for is here."""
        took_s = now - asked_at
        self.in_flight_bytes -= size_bytes
        self._heard_at = now
        self._newest_at = max(self._newest_at, asked_at)
        self._least_s = min(self._least_s, took_s)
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
        """What was asked for will not come, or is not waited for."""
        self.in_flight_bytes -= size_bytes

    def reset(self) -> None:
        """The other end was silent, and was left: should it be there again, the line may be another."""
        self.window_bytes = START_BYTES
        self.patience_s = FIRST_PATIENCE_S
        self._least_s = inf
        self._is_full = False

    def silent_at(self, asked_at: float) -> float:
        """Until when what was asked for then may still come."""
        if self._newest_at > asked_at + _OVERTAKEN_S:
            return -inf
        return max(self._heard_at, asked_at) + self.patience_s

    def _adapt(self, last_s: float, now: float) -> None:
        """Half of the window has come since it was changed: look how long that took, and whether it was
        used."""
        took_s = self._since_s / self._since_answers
        is_used = 2 * self._since_most_bytes >= self.window_bytes
        change = (min(self._least_s, _LONGEST_S) + QUEUE_S) / max(took_s, 1e-6)
        self._times_less = self._times_less + 1 if _LEAST < change < _LESS else 0
        if self._times_less > _TIMES_LESS or (change < 1.0 and self.window_bytes <= 2 * PIECE_MIN_BYTES):
            # It is no queue of ours that has answers come late: the line is as long as that.
            self._least_s = took_s
            self._times_less = 0
            self._is_full = False
        elif is_used and not self._is_full and last_s <= self._least_s * _JITTER + _JITTER_S:
            self._resize(self._first_growth(now))
        elif is_used or change < 1.0:
            self._is_full |= is_used
            self._resize(min(2.0, max(_LEAST, change)))
        self._changed_at = now
        self._since_bytes = self._since_answers = 0
        self._since_s = 0.0
        self._since_most_bytes = self.in_flight_bytes

    def _first_growth(self, now: float) -> float:
        first_bytes, first_at = self._since_first
        rate = (self._since_bytes - first_bytes) / max(now - first_at, 1e-6)
        wanted_bytes = rate * (self._least_s + QUEUE_S) * _FIRST_SHARE
        return min(_FIRST_MOST, max(_FIRST_LEAST, wanted_bytes / self.window_bytes))

    def _resize(self, change: float) -> None:
        far = min(1.0, self._least_s / _FAR_S)
        most_bytes = NEAR_BYTES + int((FAR_BYTES - NEAR_BYTES) * far)
        wanted_bytes = int(self.window_bytes * change)
        self.window_bytes = max(2 * PIECE_MIN_BYTES, min(most_bytes, wanted_bytes))


class Share:
    """What one transfer has under way on a line. After `end` what still comes counts for nothing."""

    __slots__ = ("_requests", "in_flight_bytes", "line")

    def __init__(self, line: Line) -> None:
        self.line = line
        self.in_flight_bytes = 0
        self._requests = 0

    @property
    def is_wanting(self) -> bool:
        """Whether it found no room, and should look again when something has come for others."""
        return self in self.line.wanting

    @property
    def is_rich(self) -> bool:
        """Whether it has as much under way as each may have if all want more."""
        return self.in_flight_bytes * self.line.users >= self.line.window_bytes

    def room(self) -> int:
        """How many bytes may be asked for now, if any are wanted. A share with nothing under way may
        always ask for one piece; one that is rich leaves the rest to those that are not."""
        line = self.line
        left = line.window_bytes - line.in_flight_bytes
        if not self._requests:
            return max(line.piece_bytes, left)
        if left > 0 and not (self.is_rich and any(not each.is_rich for each in line.wanting)):
            return left
        line.wanting.add(self)
        return 0

    def ask(self, size_bytes: int) -> None:
        """A request goes out that moves so much."""
        self.line.wanting.discard(self)
        if not self._requests:
            self.line.users += 1
        self._requests += 1
        self.in_flight_bytes += size_bytes
        self.line.ask(size_bytes)

    def came(self, size_bytes: int, asked_at: float, now: float) -> None:
        """It was answered."""
        if self._requests:
            self._less(size_bytes)
            self.line.came(size_bytes, asked_at, now)

    def end(self) -> None:
        """Nothing that is under way is waited for any more."""
        self.line.wanting.discard(self)
        if self._requests:
            self.line.lost(self.in_flight_bytes)
            self._requests = 1
            self._less(self.in_flight_bytes)

    def _less(self, size_bytes: int) -> None:
        self.in_flight_bytes -= size_bytes
        self._requests -= 1
        if not self._requests:
            self.line.users -= 1
