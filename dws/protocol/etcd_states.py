"""The states in which a balancer reports the members of its etcd."""

from enum import StrEnum
from typing import Final

_NEARLY_FULL_SHARE: Final = 0.8


class MemberState(StrEnum):
    HEALTHY = "healthy"
    DOWN = "down"
    """The member does not respond."""
    STUCK = "stuck"
    """The member responds, but cannot serve reads: it is cut off from the others, or its disk hangs."""
    UNKNOWN = "unknown"
    """The member has no address at which it can be probed."""


FAILED_STATES: Final = (MemberState.DOWN, MemberState.STUCK)


def is_nearly_full(size_bytes: int, quota_bytes: int) -> bool:
    """Return True if a member's database is close to its quota. A quota of 0 is unknown."""
    return size_bytes > _NEARLY_FULL_SHARE * quota_bytes > 0
