"""Tells the other hosts of catalog changes, and knows which hosts lack one.

Every host long-polls the leader with the position of its catalog on disk. A host without a balancer gets the
entries that follow. A standby reads them from etcd, and only learns here whether it has them all.

A recovery finds newer uploads on the disks, but no trace of a removal or an undo. A single balancer therefore
delays its reply to such a *withdrawal* until the running hosts have it. No other write waits for this feed.

A single balancer also hands its catalog over through this feed. It retires when its successor is one reply
behind, and only then tells the successor that a reply is final.
"""

from collections import OrderedDict
from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple

from dws.access.guard_files import controls_access
from dws.balancer.balancer import Balancer
from dws.errors import Stale, TryAgain
from dws.protocol.effects import Answer
from dws.protocol.limits import MIB
from dws.protocol.messages import Error, Follow, Followed, Horizon, HostsBehind, Outcome, Ping, encode
from dws.protocol.temporary_pages import is_temporary
from dws.stores.interface import Decision, LogEntry

#: A poll is answered after this long, even if nothing has changed.
POLL_S: Final = 0.5
#: Changes are collected for this long, so that a copy's commits do not compete with uploads for the disk.
COLLECT_S: Final = 0.05
#: A host that has not polled for this long is down, and no client waits for it.
SILENT_S: Final = 2.5
#: A client that waits for the hosts is answered after this long, before its request times out.
WAIT_S: Final = 0.5
#: The longest delay of the reply to a withdrawal. It allows for a busy disk, and is below clients' timeouts.
HOLD_S: Final = 2.0
BACKLOG_BYTES: Final = 16 * MIB
_ENTRY_OVERHEAD_BYTES: Final = 300
_REPLY_BYTES: Final = MIB // 2

_NOT_READY: Final = Error(TryAgain.code, "the balancer's own catalog is not known to be complete", 0.1)
_NEEDS_SNAPSHOT: Final = Error(Stale.code, "the balancer cannot continue this catalog; copy a snapshot")


class Point(NamedTuple):
    """A point in a catalog's history: the last balancer start and the last decision."""

    epoch: int
    decision: int


class Backlog:
    """The latest log entries, encoded. It keeps none until `is_wanted` is set."""

    def __init__(self, end: Point) -> None:
        self.end = end
        self.is_wanted = False
        self._next: OrderedDict[Point, tuple[bytes, Point]] = OrderedDict()
        self._size_bytes = 0

    def append(self, entry: LogEntry) -> None:
        before = self.end
        self.end = Point(entry.epoch, entry.decisions[-1].number if entry.decisions else before.decision)
        if self.is_wanted and self.end != before:
            self._next[before] = (encoded := encode(entry)), self.end
            self._size_bytes += len(encoded) + _ENTRY_OVERHEAD_BYTES
        while self._size_bytes > (BACKLOG_BYTES if self.is_wanted else 0):
            _, (encoded, _) = self._next.popitem(last=False)
            self._size_bytes -= len(encoded) + _ENTRY_OVERHEAD_BYTES

    def continues(self, point: Point) -> bool:
        return point == self.end or point in self._next

    def after(self, point: Point) -> tuple[list[bytes], Point]:
        """Return as many of the following entries as fit in a reply, and the point that they lead to."""
        entries, size_bytes = [], 0
        while point != self.end and size_bytes < _REPLY_BYTES:
            encoded, point = self._next[point]
            entries.append(encoded)
            size_bytes += len(encoded)
        return entries, point


class _Progress(NamedTuple):
    decision: int
    at: float


class _Withdrawal(NamedTuple):
    decision: int
    at: float
    answers: list[Answer]


def _withdraws(decision: Decision) -> bool:
    """Return True if a decision removes, purges, restores or closes something."""
    return (
        not all(map(is_temporary, decision.removes))
        or any(it.restored_at or (it.purged and not decision.puts) for it in decision.history)
        or any(controls_access(record.name) for record in decision.puts)
    )


class CatalogFeed:
    """Holds the hosts' polls, and the requests of clients that wait for the hosts.

    Args:
        leader: Returns this balancer's state machine while it leads with a complete catalog.
        knows_start: Returns True if the catalog has recorded this start of a balancer.

    Attributes:
        hosts: The names of the hosts that serve from their own catalog while no balancer answers.
        successor: The endpoint of the balancer that takes over from this single one, or "".
        is_retired: Set this once the balancer will never again acknowledge or announce a decision.
        on_standby: Takes the name of a standby whose poll is answered, and returns the reply's `is_quiet`.
        wake_at: When to call `poll` next.
    """

    def __init__(
        self, backlog: Backlog, leader: Callable[[], Balancer | None],
        knows_start: Callable[[int, int], bool], now: float,
    ) -> None:  # fmt: skip
        self.backlog = backlog
        self.hosts: tuple[str, ...] = ()
        self.successor = ""
        self.is_retired = False
        self._has_successor_caught_up = False
        self.on_standby: Callable[[str], bool] = lambda name: False
        self.wake_at = inf
        self._leader = leader
        self._knows_start = knows_start
        self._polls: dict[int, tuple[Follow, float]] = {}
        """Token → a poll and the time of its arrival."""
        self._waiters: dict[int, _Progress] = {}
        """Token → the decision that a client waits for, and since when."""
        self._withdrawals: dict[int, _Withdrawal] = {}
        """Version → a write that a running host still lacks."""
        self.begin(now)

    @property
    def should_retire(self) -> bool:
        return self._has_successor_caught_up and not self.is_retired

    def begin(self, now: float) -> None:
        """Give the hosts time to find this balancer, which has just started or become the leader."""
        self._unheard = _Progress(-1, now)
        self._progress: dict[str, _Progress] = {}

    def append(self, entry: LogEntry, now: float) -> None:
        """Add a durable entry. Call this before its decisions are acknowledged."""
        self.backlog.append(entry)
        if self.backlog.is_wanted and self._polls and self.wake_at > now + COLLECT_S:
            self.wake_at = now

    def note_unshared(self, decision: Decision, now: float) -> None:
        """Note a decision that is only on this balancer's disk. Call this before it is acknowledged."""
        if self.backlog.is_wanted and any(decision.batch) and _withdraws(decision):
            self._withdrawals.setdefault(decision.version, _Withdrawal(decision.number, now, []))
            self.wake_at = now

    def holds(self, answer: Answer) -> bool:
        """Return True if a reply must wait for the hosts. A later `poll` then returns it."""
        outcome = answer.message
        if type(outcome) is not Outcome or outcome.version not in self._withdrawals:
            return False
        self._withdrawals[outcome.version].answers.append(answer)
        return True

    def reached(self, host: str, decision: int, now: float) -> None:
        """Note the last decision on a host's disk."""
        if host in self.hosts:
            self._progress[host] = _Progress(decision, now)
            if self._waiters or self._withdrawals:
                self.wake_at = now

    def asked(self, token: int, request: Follow | Ping, now: float) -> None:
        """Accept a request, which a later `poll` answers."""
        self.wake_at = now
        if isinstance(request, Ping):
            self._waiters[token] = _Progress(self.backlog.end.decision, now)
            return
        self._polls[token] = request, now
        self.reached(request.host, request.decision if self._continues(request) else -1, now)

    def poll(self, now: float) -> list[Answer]:
        self.wake_at = inf
        return self._release_withdrawals(now) + self._answer_clients(now) + self._answer_hosts(now)

    def dismiss_hosts(self) -> list[Answer]:
        """Refuse the waiting polls, so that the standbys learn at once that this balancer stops."""
        polls, self._polls = self._polls, {}
        return [Answer(token, _NOT_READY) for token in polls]

    def _is_due(self, due_at: float, now: float) -> bool:
        if due_at > now:
            self.wake_at = min(self.wake_at, due_at)
        return due_at <= now

    def _release_withdrawals(self, now: float) -> list[Answer]:
        answers = []
        # A host that needs a snapshot takes too long. One that has not found this balancer yet soon will.
        known = (self._progress.get(host, self._unheard) for host in self.hosts)
        following = [it for it in known if it.decision >= 0 or it is self._unheard]
        for version, held in list(self._withdrawals.items()):
            heard_at = max((it.at for it in following if it.decision < held.decision), default=-inf)
            if self._is_due(min(held.at + HOLD_S, heard_at + SILENT_S), now):
                answers += self._withdrawals.pop(version).answers
        return answers

    def _answer_clients(self, now: float) -> list[Answer]:
        answers = []
        for token, wanted in list(self._waiters.items()):
            progress = {host: self._progress.get(host, self._unheard) for host in self.hosts}
            behind = [host for host in self.hosts if progress[host].decision < wanted.decision]
            heard_at = max((progress[host].at for host in behind), default=-inf)
            if self._is_due(min(wanted.at + WAIT_S, heard_at + SILENT_S), now):
                del self._waiters[token]
                answers.append(Answer(token, HostsBehind(behind, now < heard_at + SILENT_S)))
        return answers

    def _answer_hosts(self, now: float) -> list[Answer]:
        answers = []
        awaited = max((wanted.decision for wanted in self._waiters.values()), default=0)
        awaited = max([awaited, *(held.decision for held in self._withdrawals.values())])
        for token, (request, asked_at) in list(self._polls.items()):
            has_news = request.wants_entries and (request.epoch, request.decision) != self.backlog.end
            delay_s = 0.0 if request.decision < awaited else COLLECT_S if has_news else POLL_S
            may_wait = request.may_wait and not self.is_retired
            if self._is_due(asked_at + (delay_s if may_wait else 0.0), now):
                del self._polls[token]
                answers.append(Answer(token, self._reply(request)))
        return answers

    def _continues(self, request: Follow) -> bool:
        """Return True if the host's catalog is an earlier state of this one, from which it can catch up."""
        if not self._knows_start(request.epoch, request.nonce):
            return False
        if request.wants_entries:
            return self.backlog.continues(Point(request.epoch, request.decision))
        return request.epoch == self.backlog.end.epoch

    def _reply(self, request: Follow) -> Followed | Error:
        if self.is_retired and request.takes_over:
            return self._last_reply(request)
        leader, end = self._leader(), self.backlog.end
        if leader is None or (request.wants_entries and not self.backlog.is_wanted):
            return _NOT_READY
        if not self._continues(request):
            # A web server may yet prove that this catalog is the outdated one.
            may_be_newer = request.decision > end.decision and leader.members.still_to_sync()
            return _NOT_READY if may_be_newer else _NEEDS_SNAPSHOT
        if not request.wants_entries:
            return Followed(end.decision, is_quiet=self.on_standby(request.host))
        entries, reached = self.backlog.after(Point(request.epoch, request.decision))
        batches = leader.batches
        horizon = Horizon(batches.newest_version, [batch.version for batch in batches.uncommitted])
        if self.successor and request.takes_over and reached == end:
            self._has_successor_caught_up = True
        return Followed(end.decision, entries, horizon if reached == end else None)

    def _last_reply(self, request: Follow) -> Followed | Error:
        if not self._continues(request):
            return _NEEDS_SNAPSHOT
        entries, reached = self.backlog.after(Point(request.epoch, request.decision))
        return Followed(self.backlog.end.decision, entries, is_final=reached == self.backlog.end)
