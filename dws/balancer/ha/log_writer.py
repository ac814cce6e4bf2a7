"""Appends the leader balancer's catalog changes to the shared log in etcd, several per transaction.

Guarantees:
  - Each entry is written once, at the next free position, and only while this balancer is the leader. The
    transaction that writes the entry checks these conditions.
  - A transaction without a response is retried unchanged, on another etcd member if the first is slow, and
    the first response counts. Whether an attempt took effect is read from the log, never guessed.
"""

from collections import deque
from typing import Final

from msgspec import Struct

from dws.balancer.core.effects import ApplyEntries, Transact
from dws.balancer.ha.log import END, LEADER, end_at, key_of, next_step, sealed
from dws.protocol.effects import Effects, Purpose
from dws.protocol.messages import encode
from dws.stores.interface import Decision, LogEntry, LogStep, Position
from dws.stores.shared_log import Has, Put, ReadRange, Transacted, Transaction

#: The approximate size limit of a log entry. Further catalog changes go into the next entry. A single change,
#: which can have a thousand page names, may exceed the limit.
GROUP_BYTES: Final = 256 << 10
#: The maximum number of entries that are in the log but not yet in the local catalog.
AHEAD_MAX: Final = 4
#: The timeout for appending a log entry. etcd itself abandons a write after this long.
_TIMEOUT_S: Final = 5.0
#: The delay before a transaction is sent a second time while the first attempt is still pending.
_LATE_S: Final = 2.0
_TRIES_MAX: Final = 2
_RETRY_S: Final = 0.05
_FULL_RETRY_S: Final = 1.0


class Appended(Purpose, frozen=True):
    """Identifies the etcd transaction that appends the log entry with this number."""

    number: int


class _Group(Struct):
    step: LogStep
    value: bytes


class LogWriter:
    """Appends the leader's catalog changes to the log that the balancers share in etcd."""

    def __init__(self, lane: int, leader: bytes, start: LogEntry, position: Position) -> None:
        self._lane = lane
        # Each append succeeds only while the `leader` key in etcd still has this value.
        self._leader = leader
        self._start = start
        self._position = position
        self._waiting: deque[tuple[Decision, int]] = deque()
        self._group: _Group | None = None
        self._tries = 0
        """The number of pending etcd requests that try to append the current log entry."""
        self._retry_at = 0.0
        self._ahead = 0
        self._behind_since = 0.0

    def add(self, decision: Decision) -> None:
        self._waiting.append((decision, len(encode(decision))))

    def entries_applied(self, entries: int, now: float) -> None:
        self._ahead -= entries
        self._behind_since = now

    def stalled_s(self, now: float) -> float:
        """Return for how many seconds the local catalog has failed to apply entries from the etcd log."""
        return now - self._behind_since if self._ahead else 0.0

    def wake_at(self) -> float | None:
        return self._retry_at if self._group is not None and self._tries < _TRIES_MAX else None

    def poll(self, now: float) -> Effects:
        """Send the next log entry if none is in flight, or retry the current entry if a retry is due."""
        if self._tries == _TRIES_MAX or now < self._retry_at:
            return []
        if self._group is None:
            if not self._waiting or self._ahead >= AHEAD_MAX:
                return []
            self._group = self._gather()
        self._tries += 1
        self._retry_at = now + _LATE_S
        group = self._group
        number = group.step.position.number
        key = key_of(number)
        transaction = Transaction(
            (Has(LEADER, self._leader), Has(END, end_at(number - 1))),
            (Put(key, group.value), Put(END, end_at(number))),
            (ReadRange(key),),
        )
        return [Transact(self._lane, transaction, Appended(number), _TIMEOUT_S)]

    def _gather(self) -> _Group:
        decisions: list[Decision] = []
        size_bytes = 0
        while self._waiting and (not decisions or size_bytes + self._waiting[0][1] <= GROUP_BYTES):
            decision, decision_bytes = self._waiting.popleft()
            decisions.append(decision)
            size_bytes += decision_bytes
        start = self._start
        entry = LogEntry(self._position.digest, start.cluster, start.epoch, start.nonce, decisions)
        value = sealed(entry)
        return _Group(next_step(self._position, entry, value), value)

    def answered(self, number: int, answer: Transacted, now: float) -> Effects | None:
        """Handle etcd's response to a log append. Return None if this balancer is no longer the leader, in
        which case its queued catalog changes are never written."""
        group = self._group
        if group is None or group.step.position.number != number:
            return []  # another attempt finished first
        if not answer.done:
            # An earlier attempt may have succeeded, even if another balancer has become leader since.
            (found,) = answer.found
            if not found or found[0].value != group.value:
                return None
        self._group = None
        self._tries = 0
        self._retry_at = 0.0
        self._position = group.step.position
        if not self._ahead:
            self._behind_since = now
        self._ahead += 1
        return [ApplyEntries([group.step]), *self.poll(now)]

    def unanswered(self, number: int, is_refused: bool, now: float) -> Effects:
        """Schedule a retry of a failed append. `is_refused` means etcd rejected it, e.g. when full."""
        if self._group is not None and self._group.step.position.number == number:
            self._tries -= 1
            # Wait before retrying, because a refused connection fails immediately.
            self._retry_at = now + (_FULL_RETRY_S if is_refused else _RETRY_S)
        return []

    def check(self) -> None:
        assert 0 <= self._ahead <= AHEAD_MAX
        assert 0 <= self._tries <= (0 if self._group is None else _TRIES_MAX)
