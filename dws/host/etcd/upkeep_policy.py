"""The decision when an etcd member is defragmented.

A member serves no requests while it is defragmented. Members therefore take turns, and only while all are
healthy, unless a database is about to reach its quota.
"""

from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from dws.protocol.etcd_states import is_nearly_full

_GAIN_MIN_BYTES: Final = 16 << 20
#: Under a steady load, a database soon grows back to its former size.
_ROUTINE_EVERY_S: Final = 3600.0
#: A database with less data than the minimum gain is copied in a moment, so it need not wait that long.
_SMALL_EVERY_S: Final = 300.0
_URGENT_EVERY_S: Final = 60.0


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
