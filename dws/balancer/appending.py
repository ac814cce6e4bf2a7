"""The leader's decisions on their way into the log that balancers share.

What lives here: groups of decisions, one transaction each, and what its answer means. What must not: which
balancer leads (succession.py).

Guarantees
  - An entry is in the log once, at the next free position, and only if this balancer leads at that moment:
    the transaction that puts it says so.
  - A transaction without an answer is asked again as it was, of another member of the store if that was just
    late: the first answer counts. Whether it had taken effect is read from the log, never guessed.
"""

from collections import deque
from typing import Final

from msgspec import Struct

from dws.balancer.effects import TakeIn, Transact
from dws.balancer.log import END, LEADER, end_at, key_of, next_step
from dws.effects import Effects, Purpose
from dws.messages import encode
from dws.stores.interface import Decision, Entry, Position, Step
from dws.stores.shared_log import Has, Put, Read, Transacted, Transaction

#: Of one entry, about, if it has more than one decision. One decision alone may have more: a thousand names.
GROUP_BYTES: Final = 256 << 10
#: Entries that are in the log and not yet in the own catalog.
AHEAD_MAX: Final = 4
#: etcd itself gives up what it cannot write for so long.
_ANSWER_S: Final = 5.0
#: Until the same is asked a second time, while the first may still be answered.
_LATE_S: Final = 2.0
_TRIES_MAX: Final = 2
_AGAIN_S: Final = 0.05
_FULL_AGAIN_S: Final = 1.0


class Appended(Purpose, frozen=True):
    """What becomes of an entry."""

    number: int


class _Group(Struct):
    step: Step
    value: bytes


class Appending:
    """leader: this balancer's own word that it leads, as it is in the shared store."""

    def __init__(self, lane: int, leader: bytes, start: Entry, position: Position) -> None:
        self._lane = lane
        self._leader = leader
        self._start = start
        self._position = position
        self._waiting: deque[tuple[Decision, int]] = deque()
        self._group: _Group | None = None
        self._tries = 0
        """Of the group, without an answer so far."""
        self._again_at = 0.0
        self._ahead = 0
        self._owed_since = 0.0

    def add(self, decision: Decision) -> None:
        self._waiting.append((decision, len(encode(decision))))

    def taken_in(self, entries: int, now: float) -> None:
        self._ahead -= entries
        self._owed_since = now

    def owed_s(self, now: float) -> float:
        """How long the own catalog has owed an entry."""
        return now - self._owed_since if self._ahead else 0.0

    def wake_at(self) -> float | None:
        return self._again_at if self._group is not None and self._tries < _TRIES_MAX else None

    def poll(self, now: float) -> Effects:
        """The next group, if none is on its way."""
        if self._tries == _TRIES_MAX or now < self._again_at:
            return []
        if self._group is None:
            if not self._waiting or self._ahead >= AHEAD_MAX:
                return []
            self._group = self._gather()
        self._tries += 1
        self._again_at = now + _LATE_S
        group = self._group
        number = group.step.position.number
        key = key_of(number)
        transaction = Transaction(
            (Has(LEADER, self._leader), Has(END, end_at(number - 1))),
            (Put(key, group.value), Put(END, end_at(number))),
            (Read(key),),
        )
        return [Transact(self._lane, transaction, Appended(number), _ANSWER_S)]

    def _gather(self) -> _Group:
        decisions: list[Decision] = []
        size_bytes = 0
        while self._waiting and (not decisions or size_bytes + self._waiting[0][1] <= GROUP_BYTES):
            decision, decision_bytes = self._waiting.popleft()
            decisions.append(decision)
            size_bytes += decision_bytes
        start = self._start
        entry = Entry(self._position.digest, start.cluster, start.epoch, start.nonce, decisions)
        value = encode(entry)
        return _Group(next_step(self._position, entry, value), value)

    def answered(self, number: int, answer: Transacted, now: float) -> Effects | None:
        """None: this balancer does not lead any more, and the decisions that wait are none."""
        group = self._group
        if group is None or group.step.position.number != number:
            return []  # another try was faster
        if not answer.done:
            # An earlier try of the same may have taken effect, even if another balancer leads since.
            (found,) = answer.found
            if not found or found[0].value != group.value:
                return None
        self._group = None
        self._tries = 0
        self._again_at = 0.0
        self._position = group.step.position
        if not self._ahead:
            self._owed_since = now
        self._ahead += 1
        return [TakeIn([group.step]), *self.poll(now)]

    def unanswered(self, number: int, is_refused: bool, now: float) -> Effects:
        """It is asked again. is_refused: nothing was done, since the store has no room, say."""
        if self._group is not None and self._group.step.position.number == number:
            self._tries -= 1
            # Where nothing listens the next answer comes as soon.
            self._again_at = now + (_FULL_AGAIN_S if is_refused else _AGAIN_S)
        return []

    def check(self) -> None:
        assert 0 <= self._ahead <= AHEAD_MAX
        assert 0 <= self._tries <= (0 if self._group is None else _TRIES_MAX)
