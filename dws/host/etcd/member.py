"""An etcd member, and the decisions about it: what follows its exit, and when it is defragmented.

A member serves no requests while it is defragmented. Members therefore take turns, and only while all are
healthy, unless a database is about to reach its quota.
"""

import math
import re
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from dws.host.roster import Host
from dws.protocol.etcd_states import is_nearly_full

#: A new member preallocates two log files of 64 MB, and receives a copy of the database.
ROOM_BYTES: Final = 256 << 20
#: etcd repairs some damage at its next start.
CRASHES_MIN: Final = 2
#: If a replacement is damaged this soon, the cause is the machine, and another replacement would not help.
_REPLACE_EVERY_S: Final = 3600.0
_DETAIL_MAX_CHARS: Final = 200

_FATAL: Final = re.compile(r'\{"level":"(?:fatal|panic)"|panic: |fatal error: ')
_JSON_DETAIL: Final = re.compile(r'"(?:msg|error)":"((?:[^"\\]|\\.)*)"')

_GAIN_MIN_BYTES: Final = 16 << 20
#: Under a steady load, a database soon grows back to its former size.
_ROUTINE_EVERY_S: Final = 3600.0
#: A database with less data than the minimum gain is copied in a moment, so it need not wait that long.
_SMALL_EVERY_S: Final = 300.0
_URGENT_EVERY_S: Final = 60.0


class Member(Struct, frozen=True):
    """A member of an etcd cluster. `name` is empty until the member has started for the first time."""

    id: int
    name: str
    peer_url: str
    is_learner: bool
    is_healthy: bool
    is_leader: bool
    version: str = ""


def peer_url(host: Host) -> str:
    return host.etcd_peer.url("https")


class Crash(Struct, frozen=True):
    """The cause of an exit. `is_damage` is True if the member can never start from its data."""

    text: str
    is_damage: bool = False


#: The first match counts, because an error of the machine also makes etcd fail to open its data.
_CAUSES: Final = (
    ("no space left|quota exceeded", Crash("etcd's disk is full; free some space")),
    (
        "downgrade|incompatible with current running cluster|too many learner|storage schema",
        Crash("this version of etcd does not fit the cluster; install the version that the other hosts have"),
    ),
    ("permission denied|not permitted|read-only|input/output|too many open|lock(ed)?\\b|listen", None),
    ("memory(?! address)", None),
    (
        r"tocommit\(\d+\) is out of range|already been bootstrapped",
        Crash("etcd's data is older than the other members expect, as after a rollback to a snapshot", True),
    ),
    (
        r"\b(wal|walpb|snap|proto): |(open|read|repair) WAL|recover v3 backend|database snapshot"
        r"|checksum|file size too small|freelist|freepages|invalid page|page \d+|Page expected|error: fault"
        r"|state\.commit \d+ is out of range|invalid database|cannot use none as id"
        r"|unmarshal|revision pair|(index|slice bounds) out of range|assertion failed|nil pointer",
        Crash("etcd's data is damaged", True),
    ),
)


def crash_in(line: str) -> Crash | None:
    """Return the cause if this line of etcd's log announces its exit."""
    if not _FATAL.match(line):
        return None
    detail = ": ".join(_JSON_DETAIL.findall(line)) or line
    known = next((crash for pattern, crash in _CAUSES if re.search(pattern, detail)), None)
    return known or Crash(f"etcd failed: {detail[:_DETAIL_MAX_CHARS]}")


class Replacements:
    """Limits how often a host asks for a new member."""

    def __init__(self) -> None:
        self._seat_id = ""
        self._asked_at = -math.inf

    def obstacle(self, seat_id: str, crashes: int, free_bytes: int, now: float) -> str:
        """Return why a member that has crashed on damaged data is not replaced yet, or "" to replace it."""
        if crashes < CRASHES_MIN:
            return "it is being restarted"
        if free_bytes < ROOM_BYTES:
            return f"it will be replaced when its disk has {ROOM_BYTES >> 20} MiB free"
        if seat_id != self._seat_id and now < self._asked_at + _REPLACE_EVERY_S:
            return "it was replaced less than an hour ago, so check the disk, and then restart this host"
        self._seat_id, self._asked_at = seat_id, now
        return ""


class Database(Struct, frozen=True):
    """The database of a healthy member. `used_bytes` is the size that a defragmentation would leave."""

    member_id: int
    size_bytes: int
    used_bytes: int

    @property
    def is_fragmented(self) -> bool:
        return self.size_bytes - self.used_bytes >= max(_GAIN_MIN_BYTES, self.used_bytes)


def should_defragment(
    own: Database, healthy: Sequence[Database], members: int, quota_bytes: int, since_last_s: float
) -> bool:
    """Return True if the member with the database `own` should be defragmented now."""
    if is_nearly_full(own.size_bytes, quota_bytes):
        return since_last_s >= _URGENT_EVERY_S
    next_id = min((each.member_id for each in healthy if each.is_fragmented), default=None)
    every_s = _SMALL_EVERY_S if own.used_bytes < _GAIN_MIN_BYTES else _ROUTINE_EVERY_S
    return next_id == own.member_id and len(healthy) == members and since_last_s >= every_s
