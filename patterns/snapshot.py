"""State replication: a follower loads a snapshot of a publisher's data, then applies numbered updates.

The data is divided into parts, such as hash buckets. A summary is a checksum of one part or of all data.

Guarantees
  - Updates are applied in order and once each. Duplicates and gaps are detected.
  - Only parts whose summaries differ from the publisher's are loaded. Updates made during the load are
    applied afterwards, starting from the update number at which the summaries were taken.
  - A replica that has diverged for any reason is detected when the publisher's status is passed to
    `Follower.seen`, because two copies that have applied the same updates must have the same checksum.
Requirements
  - The publisher numbers its updates from 1 and stores the latest number in `Feed.number`, in the object that
    tracks what to send to a follower. No update above that number is sent.
  - Updates set or delete keys, so it is safe to reapply an update that a loaded part already contains.
Not guaranteed: that the publisher's state stays unchanged while the follower reads it.

Based on the zguide's "Clone". Parts with summaries replace the full snapshot, and the publisher's own update
numbers ensure that no loss goes unnoticed.
"""

from collections import Counter, deque
from collections.abc import Iterable
from typing import Final

from patterns.errors import LocalError, RemoteError

EMPTY, COMPARING, LOADING, LIVE = "empty", "comparing", "loading", "live"

#: (follower state, event) → next state.
TRANSITIONS: Final[dict[tuple[str, str], str]] = {
    (EMPTY, "begin"): COMPARING,
    (COMPARING, "begin"): COMPARING,
    (LOADING, "begin"): COMPARING,
    (LIVE, "begin"): COMPARING,
    (COMPARING, "summaries differ"): LOADING,
    (COMPARING, "summaries agree"): LIVE,
    (LOADING, "last part"): LIVE,
    (COMPARING, "reset"): EMPTY,
    (LOADING, "reset"): EMPTY,
    (LIVE, "reset"): EMPTY,
    (EMPTY, "reset"): EMPTY,
}

UNFOLLOWED, READY, SENDING = "unfollowed", "ready", "sending"

#: (feed state, event) → next state. Unlisted pairs leave the state unchanged.
FEED_TRANSITIONS: Final[dict[tuple[str, str], str]] = {
    (UNFOLLOWED, "follow"): READY,
    (READY, "send"): SENDING,
    (SENDING, "progress"): READY,
    (SENDING, "no progress"): READY,
    (READY, "follow"): READY,
    (SENDING, "follow"): READY,
    (READY, "leave"): UNFOLLOWED,
    (SENDING, "leave"): UNFOLLOWED,
    (UNFOLLOWED, "leave"): UNFOLLOWED,
}

_HISTORY: Final = 32

APPLY, REPEATED, NOT_NOW, GAP = "apply", "repeated", "not now", "gap"


class Follower:
    """The replica's side of replication: tracks which parts of the data to load and which updates to apply.

    It requests a resync if its last update number differs from the publisher's for `behind_s` seconds and no
    update arrives in that time.
    """

    def __init__(self, behind_s: float) -> None:
        self.state = EMPTY
        self.applied = -1
        """The number of the last update that this replica applied. Valid only once it has synchronized."""
        self._behind_s = behind_s
        self._behind_since: float | None = None
        self._parts: deque[int] = deque()
        self.counters: Counter[str] = Counter()
        self._history: deque[str] = deque(maxlen=_HISTORY)

    def begin(self) -> None:
        """Start resynchronizing the replica. The caller must then fetch checksums from the publisher."""
        self._step("begin")
        self._parts.clear()

    def reset(self) -> None:
        """Discard all replication progress, so that the replica needs a resync before it applies updates."""
        self._step("reset")
        self.applied = -1
        self._parts.clear()
        self._behind_since = None

    def compare(self, number: int, differing: Iterable[int]) -> None:
        """Record which parts of the replica's data to reload because the publisher's checksums differ.

        `number` is the publisher's last update when it took the checksums. Raise RemoteError if it is
        negative.
        """
        if number < 0:
            raise RemoteError(f"publisher sent a negative update number: {number}", self._history)
        parts = deque(differing)
        self._step("summaries differ" if parts else "summaries agree")
        self._parts = parts
        self.applied = number
        self._behind_since = None
        self.counters["compared"] += 1

    @property
    def part(self) -> int | None:
        """The index of the next part of the data that the replica must reload, or None if there is none."""
        return self._parts[0] if self._parts else None

    def loaded(self) -> None:
        """Record that the replica has finished reloading one part of the publisher's data."""
        if not self._parts:
            raise LocalError("loaded() was called, but no snapshot part is being loaded", self._history)
        self._parts.popleft()
        self.counters["parts loaded"] += 1
        if not self._parts:
            self._step("last part")

    def update(self, number: int) -> str:
        """Decide whether the replica should apply or drop an update. Updates are numbered consecutively.

        Return APPLY if it is next in sequence. Otherwise return REPEATED (already applied), NOT_NOW (the
        replica is not synchronized yet) or GAP (earlier updates are missing).
        """
        if self.state != LIVE:
            return NOT_NOW
        if number <= self.applied:
            self.counters["repeated"] += 1
            return REPEATED
        if number > self.applied + 1:
            # A gap alone needs no resync, because the publisher resends all unacknowledged updates.
            self.counters["gaps"] += 1
            return GAP
        self.applied = number
        self._behind_since = None
        return APPLY

    def seen(self, number: int, agrees: bool, now: float) -> bool:
        """Compare the replica with a status report from the publisher, and return True if a resync is needed.

        `number` is the publisher's latest update number. `agrees` is True if the checksums of both copies are
        equal, and matters only if the replica has applied exactly that many updates.
        """
        if self.state != LIVE:
            return False
        if number == self.applied:
            self._behind_since = None
            if not agrees:
                self.counters["disagreed"] += 1
            return not agrees
        # A lower number is usually a stale report, because updates use another channel and can overtake it.
        # If the difference persists, the replica holds a number that the publisher never reached.
        if self._behind_since is None:
            self._behind_since = now
        return now - self._behind_since >= self._behind_s

    def _step(self, event: str) -> None:
        after = TRANSITIONS.get((self.state, event))
        if after is None:
            raise LocalError(f"event {event!r} is not allowed in state {self.state!r}", self._history)
        self._history.append(f"{self.state} --{event}--> {after}")
        self.state = after

    def check(self) -> None:
        assert bool(self._parts) == (self.state == LOADING)
        assert self.state in (EMPTY, COMPARING) or self.applied >= 0


class Feed:
    """The publisher's side of replication: it decides which updates to send to one follower.

    The publisher must keep `number` up to date. Only one request is in flight at a time, so the updates made
    during a round trip are batched into the next request. `pause_s` is the delay before resending to a
    follower that is resyncing or did not respond.
    """

    def __init__(self, pause_s: float) -> None:
        self.state = UNFOLLOWED
        self.number = 0
        """The number of the latest update, counting from 1, or 0 if none. The publisher keeps it current."""
        self.applied: int | None = None
        """The number of the last update that the follower has applied, or None if there is no follower."""
        self._pause_s = pause_s
        self._not_before = 0.0
        self.counters: Counter[str] = Counter()

    def follow(self, applied: int | None) -> None:
        """Start sending a follower the updates after number `applied`, or stop if `applied` is None."""
        self._step("leave" if applied is None else "follow")
        self.applied = applied
        self._not_before = 0.0

    def poll(self, now: float) -> int | None:
        """Return N if all updates numbered above N should be sent to the follower now, otherwise None."""
        if self.applied is None or now < self._not_before or self.applied >= self.number:
            return None
        return self.applied if self._step("send") else None

    def answered(self, applied: int, now: float) -> None:
        """Record the follower's reply: the number of its last applied update, or -1 if it is not ready.

        A number above the latest update is treated as -1. An unexpected reply is counted and dropped.
        """
        if not 0 <= applied <= self.number or applied == self.applied:
            self.unanswered(now)
        elif self._step("progress"):
            self.applied = applied
        else:
            self.counters["late answers"] += 1

    def unanswered(self, now: float) -> None:
        """Record that the follower did not acknowledge a batch of updates, and delay the next attempt."""
        if self._step("no progress"):
            self._not_before = now + self._pause_s
        else:
            # No batch is in flight.
            self.counters["late answers"] += 1

    def wake_at(self) -> float | None:
        if self.applied is None or self.state != READY or self.applied >= self.number:
            return None
        return self._not_before

    def _step(self, event: str) -> bool:
        after = FEED_TRANSITIONS.get((self.state, event))
        if after is None:
            return False
        self.state = after
        return True

    def check(self) -> None:
        assert (self.applied is None) == (self.state == UNFOLLOWED)
