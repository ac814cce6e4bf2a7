"""Explains why an etcd member has exited, and decides whether a new member would help. There is no I/O."""

import math
import re
from typing import Final

from msgspec import Struct

#: A new member preallocates two log files of 64 MB, and receives a copy of the database.
ROOM_BYTES: Final = 256 << 20
#: etcd repairs some damage at its next start.
CRASHES_MIN: Final = 2
#: If a replacement is damaged this soon, the cause is the machine, and another replacement would not help.
_REPLACE_EVERY_S: Final = 3600.0
_DETAIL_MAX_CHARS: Final = 200

_FATAL: Final = re.compile(r'\{"level":"(?:fatal|panic)"|panic: |fatal error: ')
_JSON_DETAIL: Final = re.compile(r'"(?:msg|error)":"((?:[^"\\]|\\.)*)"')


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
