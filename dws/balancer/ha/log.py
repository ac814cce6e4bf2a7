"""The keys and values of the replicated log that HA balancers share in etcd.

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

from dws.protocol.messages import MalformedMessage, encode
from dws.stores.interface import LogEntry, LogStep, Position
from dws.stores.shared_log import Item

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
