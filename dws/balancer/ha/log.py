"""The replicated log that HA balancers share in etcd: its keys and values, its writer and its reader.

| key | value |
| --- | --- |
| `cluster` | LogIdentity: the ids of the cluster and of this log; or QuietIdentity, or ReservedIdentity |
| `leader` | Leader: the current leader; changes at each takeover |
| `alive` | rewritten at each written renewal; CHALLENGED after a challenge, GONE after a resignation |
| `end` | the number of the last entry, as 16 hexadecimal digits |
| `log/NUMBER` | one log entry; numbers have 16 hexadecimal digits and no gaps |
| `balancer/ENDPOINT` | FollowerStatus: the progress that a balancer last reported |

An entry is appended only if `end` still holds the previous number. Checking that the entry's key is absent
would not be enough: after the log is trimmed, a long-delayed request would pass that check.

The writer gives these guarantees:
  - Each entry is written once, at the next free position, and only while this balancer is the leader. The
    transaction that writes the entry checks these conditions.
  - A transaction without a response is retried unchanged, on another etcd member if the first is slow, and
    the first response counts. Whether an attempt took effect is read from the log, never guessed.
"""

from collections import deque
from collections.abc import Iterable
from itertools import islice
from typing import Final
from zlib import crc32

import msgspec
from blake3 import blake3
from msgspec import Struct
from msgspec.structs import astuple

from dws.balancer.core.events import ApplyEntries, EndRun, Transact
from dws.protocol.effects import Effects, Purpose
from dws.protocol.messages import MalformedMessage, encode
from dws.stores.interface import Decision, LogEntry, LogStep, Position
from dws.stores.shared_log import Has, Item, Put, ReadRange, Transacted, Transaction

CLUSTER: Final = "cluster"
LEADER: Final = "leader"
ALIVE: Final = "alive"
END: Final = "end"
GONE: Final = b"gone"
CHALLENGED: Final = b"challenged"
#: Key ranges as (start, end). "0" is the character after "/".
LOG: Final = ("log/", "log0")
BALANCERS: Final = ("balancer/", "balancer0")

#: The maximum number of log entries, however small they are. Older entries are trimmed.
ENTRIES_MAX: Final = 50_000
_DIGEST_BYTES: Final = 16
#: The first byte of an entry from before 0.7.0, which is an array of five fields without a checksum.
_UNSEALED: Final = b"\x95"

#: The approximate size limit of a log entry. Further catalog changes go into the next entry. A single change,
#: which can have a thousand page names, may exceed the limit.
GROUP_BYTES: Final = 256 << 10
#: The maximum number of entries that are in the log but not yet in the local catalog.
AHEAD_MAX: Final = 4
#: The timeout for appending a log entry. etcd itself abandons a write after this long.
_APPEND_TIMEOUT_S: Final = 5.0
#: The delay before a transaction is sent a second time while the first attempt is still pending.
_LATE_S: Final = 2.0
_TRIES_MAX: Final = 2
_RETRY_S: Final = 0.05
_FULL_RETRY_S: Final = 1.0

LOST_LOG_REMEDY: Final = (
    "No data was deleted. Stop the host with the newest catalog, and run `dws host recover` there. With "
    "separate nodes, start that balancer once with `--peers none`, then with --peers and a new etcd prefix"
)
#: The maximum number of entries per read request.
_READ_ENTRIES_MAX: Final = 8
_QUICK_S: Final = 2.0
#: The timeout for the start of a response. It is short because etcd serves reads from memory.
_READ_TIMEOUT_S: Final = 3.0


class LogIdentity(Struct, array_like=True, frozen=True):
    cluster: bytes
    log: bytes


class QuietIdentity(LogIdentity, array_like=True, frozen=True):
    """The value of `cluster` while the leader renews its lease by reading.

    In every release, a takeover requires the exact bytes of the LogIdentity. The additional field therefore
    keeps even a balancer that knows nothing of quiet mode from taking over.
    """

    is_quiet: bool = True


class ReservedIdentity(LogIdentity, array_like=True, frozen=True):
    """The value of `cluster` once the last balancer leads. It fails the others' takeovers and challenges."""

    mode: str = "reserved"


class Leader(Struct, array_like=True, frozen=True):
    """The leader balancer as recorded in etcd. `id` changes at each restart; `endpoint` is its client port.
    """

    id: bytes
    epoch: int
    nonce: int
    name: str
    endpoint: str


class EntriesSum(Struct, array_like=True, frozen=True):
    """The sum of the checksums of a catalog's entries after a decision."""

    decision: int
    total: int


class FollowerStatus(Struct, array_like=True, frozen=True):
    """The progress that a balancer publishes in etcd. `id` changes at each restart."""

    id: bytes
    name: str
    endpoint: str
    number: int  # the last log entry that it has applied
    hears: int = 0  # the number of web servers whose heartbeats it receives
    dws_version: str = ""
    is_preparing: bool = False  # it migrates or copies its catalog, or reads the page lists
    entries: EntriesSum | None = None


decode_log_identity = msgspec.msgpack.Decoder(LogIdentity).decode
decode_leader = msgspec.msgpack.Decoder(Leader).decode
decode_follower_status = msgspec.msgpack.Decoder(FollowerStatus).decode
decode_entry = msgspec.msgpack.Decoder(LogEntry).decode


def sealed(entry: LogEntry) -> bytes:
    """Encode an entry, with its CRC-32 as a further field. etcd does not notice a damaged value."""
    body = encode((*astuple(entry), bytes(4)))[:-4]
    return body + crc32(body).to_bytes(4)


def unsealed(value: bytes) -> LogEntry | None:
    """Decode an entry, or return None if it is damaged."""
    if not value.startswith(_UNSEALED) and crc32(value[:-4]).to_bytes(4) != value[-4:]:
        return None
    try:
        return decode_entry(value)
    except MalformedMessage:
        return None


def in_mode(identity: LogIdentity, is_quiet: bool) -> LogIdentity:
    """Return the value of the key `cluster` in quiet mode or outside it."""
    return QuietIdentity(identity.cluster, identity.log) if is_quiet else identity


def end_at(number: int) -> bytes:
    return f"{number:016x}".encode()


def status_key(endpoint: str) -> str:
    return BALANCERS[0] + endpoint


def key_of(number: int) -> str:
    return f"{LOG[0]}{number:016x}"


def number_of(item: Item) -> int:
    return int(item.key.removeprefix(LOG[0]), 16)


def digest_of(value: bytes) -> bytes:
    return blake3(value).digest(_DIGEST_BYTES)


def next_step(position: Position, entry: LogEntry, value: bytes) -> LogStep:
    """Return the log entry that follows `position`, with its own position (number and digest) and size."""
    return LogStep(Position(position.log, position.number + 1, digest_of(value)), entry, len(value))


class EntrySizes:
    """Tracks the sizes of recent entries of the log in etcd, so that it can be trimmed to a byte limit.
    Entries from before this balancer started are not counted. They were kept within the same limit."""

    def __init__(self) -> None:
        self._sizes: deque[tuple[int, int]] = deque()
        """(entry number, size in bytes), oldest first."""
        self._bytes = 0

    def add(self, steps: Iterable[LogStep]) -> None:
        for step in steps:
            self._sizes.append((step.position.number, step.size_bytes))
            self._bytes += step.size_bytes

    def oldest(self, most_bytes: int) -> int:
        """Return the first log entry to keep so that the log fits in `most_bytes`, or 0 to keep all."""
        forgotten = 0
        while (self._bytes > most_bytes and len(self._sizes) > 1) or len(self._sizes) > ENTRIES_MAX:
            forgotten, size_bytes = self._sizes.popleft()
            self._bytes -= size_bytes
        return forgotten + 1 if forgotten else 0

    def newest_beyond(self, size_bytes: int, count: int) -> int:
        """Return the newest of the last `count` entries with which the log reaches this size, or 0."""
        for number, entry_bytes in islice(reversed(self._sizes), count):
            if (size_bytes := size_bytes - entry_bytes) <= 0:
                return number
        return 0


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
        return [Transact(self._lane, transaction, Appended(number), _APPEND_TIMEOUT_S)]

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
    """Reads the shared log for a standby balancer and checks that it continues the local catalog.

    An entry can exceed 1 MB, and the link to etcd may carry little more than 1 MB/s. The first request
    therefore reads one entry, and the count doubles as long as responses arrive within _QUICK_S.
    """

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
        return Transact(self._lane, transaction, LogRead(position, checks_own, now), _READ_TIMEOUT_S)

    def unanswered(self) -> None:
        self.is_asking = False
        self._count = 1

    def answered(self, tag: LogRead, answer: Transacted, now: float) -> ReadResult | EndRun:
        """Return the log entries in etcd's response, or an order to stop or restart the balancer if they do
        not follow on from the last entry in its catalog."""
        self.is_asking = False
        if not answer.done:
            return ReadResult([], is_known=False)
        is_quick = now - tag.asked_at <= _QUICK_S
        self._count = min(2 * self._count, _READ_ENTRIES_MAX) if is_quick else max(1, self._count // 2)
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
