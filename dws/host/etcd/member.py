"""An etcd member, and the decisions about its exits, its defragmentation and its version.

A member serves no requests while it is defragmented. Members therefore take turns, and only while all are
healthy, unless a database is about to reach its quota.
"""

import math
import re
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from dws.host.roster import Host, Roster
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


#: The first version with learners.
_OLDEST: Final = (3, 4)
#: Earlier releases of 3.5 do not save a promotion where 3.6 reads it, so 3.6 takes the voters for learners
#: and panics (etcd-io/etcd#19557). dws adds every member but the first as a learner.
_SAVES_PROMOTIONS: Final = (3, 5, 20)
#: This release also repairs the rarer errors in that member list, so etcd recommends it before 3.6.
_REPAIRS_MEMBERS: Final = (3, 5, 26)


def parse_version(text: str) -> tuple[int, ...]:
    """Return the three numbers of a version, or () if it is unknown."""
    found = re.match(r"(\d+)\.(\d+)\.(\d+)", text)
    return tuple(map(int, found.groups())) if found else ()


def version_problem(roster: Roster, host: Host) -> str:
    """Return sentences that say why the host's etcd cannot be a member and what to do, or "" if it can."""
    own, cluster = parse_version(host.etcd_version), parse_version(_cluster_version(roster))
    if not own or roster.external_peers:
        return ""
    start = f"{host.name} has etcd {host.etcd_version}, but"
    if own < (needed := max(_OLDEST, cluster[:2])):
        return f"{start} the cluster needs {_text(needed)}. Upgrade etcd on {host.name}"
    if cluster < _OLDEST:
        return ""
    if own[:2] > (following := (cluster[0], cluster[1] + 1)):
        return (
            f"{start} the cluster runs {_text(cluster[:2])}, and etcd cannot skip a version. Install etcd"
            f" {_text(following)} on {host.name}"
        )
    # A member that has a vote is stopped only for the error that is certain.
    required = _SAVES_PROMOTIONS if host.seat and host.seat.is_voter else _REPAIRS_MEMBERS
    if own >= (3, 6) and cluster < required:
        return (
            f"{start} the cluster runs {_text(cluster)}, whose list of members 3.6 misreads. First run etcd"
            f" {_text(_REPAIRS_MEMBERS)} or a later 3.5 on all voting hosts"
        )
    return ""


def _cluster_version(roster: Roster) -> str:
    """Return the version of the cluster's etcd or, if there is none yet, of the host that would start it."""
    if roster.etcd_id:
        return roster.etcd_version
    return next((host.etcd_version for host in roster.hosts if host.runs_balancer), "")


def _text(version: tuple[int, ...]) -> str:
    return ".".join(map(str, version))
