"""How a balancer that stands by reads the log that all share: entry after entry, as fast as they come.

What lives here: which entries are asked for, how many at once, and whether they follow those that the own
catalog has. What must not: when it is time to read, and which balancer leads (succession.py).

An entry may have over a megabyte, and the line to etcd little more than that a second. So the first question
is for one entry, and as long as answers are there in QUICK_S each is for twice as many.
"""

from typing import Final

from msgspec import Struct

from dws.balancer.effects import Leave, Transact
from dws.balancer.log import CLUSTER, LOG, Founding, decode_entry, digest_of, key_of, next_step, number_of
from dws.effects import Purpose
from dws.messages import encode
from dws.stores.interface import Position, Step
from dws.stores.shared_log import Has, Item, Read, Transacted, Transaction

#: Entries asked for at once.
ENTRIES_MAX: Final = 8
QUICK_S: Final = 2.0
#: Until an answer begins to come: what it reads is in etcd's memory.
_BEGINS_S: Final = 3.0


class Entries(Purpose, frozen=True):
    """What the log has after this position. checks: the majority was asked, also for the entry there."""

    position: Position
    checks: bool
    asked_at: float


class Found(Struct, frozen=True):
    """is_known: whether the log is still the one that was asked for."""

    steps: list[Step]
    is_known: bool = True


class LogReader:
    def __init__(self, lane: int) -> None:
        self._lane = lane
        self._count = 1
        self.is_asking = False

    def ask(self, founding: Founding, position: Position, checks: bool, now: float) -> Transact:
        """One question at a time."""
        assert not self.is_asking
        self.is_asking = True
        checks_own = checks and bool(position.digest)
        first = position.number if checks_own else position.number + 1
        count = self._count + 1 if checks_own else self._count
        transaction = Transaction(
            (Has(CLUSTER, encode(founding)),), (Read(key_of(first), LOG[1], count),), may_lag=not checks
        )
        return Transact(self._lane, transaction, Entries(position, checks_own, now), _BEGINS_S)

    def unanswered(self) -> None:
        self.is_asking = False
        self._count = 1

    def answered(self, tag: Entries, answer: Transacted, now: float) -> Found | Leave:
        """Leave: the own catalog cannot follow this log."""
        self.is_asking = False
        if not answer.done:
            return Found([], is_known=False)
        is_quick = now - tag.asked_at <= QUICK_S
        self._count = min(2 * self._count, ENTRIES_MAX) if is_quick else max(1, self._count // 2)
        items = list(answer.found[0])
        if tag.checks and (fault := _other_position(tag.position, items)):
            return fault
        return _follow(tag.position, items)


def _other_position(position: Position, items: list[Item]) -> Leave | None:
    """Whether the log has another entry at the own position, or none; if it is the same, it is taken off."""
    if not items:
        return Leave(
            f"etcd's log ends before entry {position.number}, which this catalog has: etcd was "
            "restored from a backup. Nothing was dropped. Start the balancer with the newest "
            "catalog once with `--peers none`, then again with --peers on another prefix",
            error=True,
        )
    if number_of(items[0]) == position.number and digest_of(items.pop(0).value) != position.digest:
        return _other_entry(position.number)
    return None


def _follow(position: Position, items: list[Item]) -> Found | Leave:
    steps: list[Step] = []
    for item in items:
        if number_of(item) != position.number + 1:
            return Leave("this catalog is behind the beginning of the log: copying another", copy=True)
        entry = decode_entry(item.value)
        if entry.previous != position.digest:
            return _other_entry(position.number)
        steps.append(next_step(position, entry, item.value))
        position = steps[-1].position
    return Found(steps)


def _other_entry(number: int) -> Leave:
    return Leave(
        f"entry {number} of etcd's log is not the one that this catalog has: etcd was restored from a "
        "backup, and went on. Nothing was dropped. Move this catalog away, to have it copied from "
        "another balancer; or start it once with `--peers none`, if it is the one to go on with",
        error=True,
    )
