"""Reads the shared log for a standby balancer and checks that it continues the local catalog.

An entry can exceed 1 MB, and the link to etcd may carry little more than 1 MB/s. The first request therefore
reads one entry, and the count doubles as long as responses arrive within QUICK_S.
"""

from typing import Final

from msgspec import Struct

from dws.balancer.core.effects import EndRun, Transact
from dws.balancer.ha.log import (
    CLUSTER,
    LOG,
    LogIdentity,
    digest_of,
    key_of,
    next_step,
    number_of,
    unsealed,
)
from dws.protocol.effects import Purpose
from dws.protocol.messages import encode
from dws.stores.interface import LogStep, Position
from dws.stores.shared_log import Has, Item, ReadRange, Transacted, Transaction

LOST_LOG_REMEDY: Final = (
    "No data was deleted. Stop the host with the newest catalog, and run `dws host recover` there. With "
    "separate nodes, start that balancer once with `--peers none`, then with --peers and a new etcd prefix"
)
#: The maximum number of entries per request.
ENTRIES_MAX: Final = 8
QUICK_S: Final = 2.0
#: The timeout for the start of a response. It is short because etcd serves reads from memory.
_TIMEOUT_S: Final = 3.0


class LogRead(Purpose, frozen=True):
    """Identifies a request for the etcd log entries after `position`. If `checks` is True, the entry at
    `position` is read too, to verify that it matches the local catalog."""

    position: Position
    checks: bool
    asked_at: float


class ReadResult(Struct, frozen=True):
    """The entries read from the log in etcd. `is_known` is False if that log was replaced or deleted."""

    steps: list[LogStep]
    is_known: bool = True


class LogReader:
    def __init__(self, lane: int) -> None:
        self._lane = lane
        self._count = 1
        self.is_asking = False

    def ask(self, identity: LogIdentity, position: Position, checks: bool, now: float) -> Transact:
        """Return an etcd request for the log entries after `position`. Only one may be in flight."""
        assert not self.is_asking
        self.is_asking = True
        checks_own = checks and bool(position.digest)
        first = position.number if checks_own else position.number + 1
        count = self._count + 1 if checks_own else self._count
        transaction = Transaction(
            (Has(CLUSTER, encode(identity)),), (ReadRange(key_of(first), LOG[1], count),), may_lag=not checks
        )
        return Transact(self._lane, transaction, LogRead(position, checks_own, now), _TIMEOUT_S)

    def unanswered(self) -> None:
        self.is_asking = False
        self._count = 1

    def answered(self, tag: LogRead, answer: Transacted, now: float) -> ReadResult | EndRun:
        """Return the log entries in etcd's response, or an order to stop or restart the balancer if they do
        not follow on from the last entry in its catalog."""
        self.is_asking = False
        if not answer.done:
            return ReadResult([], is_known=False)
        is_quick = now - tag.asked_at <= QUICK_S
        self._count = min(2 * self._count, ENTRIES_MAX) if is_quick else max(1, self._count // 2)
        items = list(answer.found[0])
        if tag.checks and (end_run := _other_position(tag.position, items)):
            return end_run
        return _follow(tag.position, items)


def _other_position(position: Position, items: list[Item]) -> EndRun | None:
    """Return an effect that stops the balancer if its last applied log entry is missing or differs in etcd.
    `items` are the entries read from etcd, from that entry on; the already applied entry is popped."""
    if not items:
        return EndRun(
            f"the log in etcd ends before entry {position.number}, which this catalog already has: etcd was "
            f"restored from a backup. {LOST_LOG_REMEDY}",
            error=True,
        )
    if number_of(items[0]) == position.number:
        # Skip the comparison if the entry is damaged. `_follow` checks the same digest in the next entry.
        if digest_of(value := items.pop(0).value) != position.digest and unsealed(value) is not None:
            return _other_entry(position.number)
    return None


def _follow(position: Position, items: list[Item]) -> ReadResult | EndRun:
    steps: list[LogStep] = []
    for item in items:
        if number_of(item) != position.number + 1:
            return EndRun("this catalog is older than the oldest log entry: copying a newer one", copy=True)
        if (entry := unsealed(item.value)) is None:
            return EndRun(f"log entry {number_of(item)} in etcd is damaged: copying the catalog", copy=True)
        if entry.previous != position.digest:
            return _other_entry(position.number)
        steps.append(next_step(position, entry, item.value))
        position = steps[-1].position
    return ReadResult(steps)


def _other_entry(number: int) -> EndRun:
    return EndRun(
        f"log entry {number} in etcd differs from the entry in this catalog: etcd was restored from a backup "
        "and written to since. No data was deleted. Move this catalog away so that it is copied from "
        "another balancer, or, to keep this catalog, start the balancer once with `--peers none`",
        error=True,
    )
