"""A memory budget for large response bodies that also covers the bodies which slow clients keep alive.

Evicting a page from the cache does not free its bytes while a connection is still sending them. So a body is
counted from the moment it is requested until its last reference is gone, wherever that reference is held.
"""

from typing import Final

from dws.limits import KIB, MIB

#: Three times the page cache: the rest is for bodies that are being loaded, or sent after their eviction.
BODIES_MAX_BYTES: Final = 192 * MIB
#: Bodies up to this size are not counted. A connection's socket buffers can hold more than that anyway.
_UNCOUNTED_BYTES: Final = 256 * KIB


class BodyBudget:
    """A counter of the bytes in all large response bodies that exist in this process."""

    def __init__(self, limit_bytes: int = BODIES_MAX_BYTES) -> None:
        self.used_bytes = 0
        self._limit_bytes = limit_bytes

    def has_room(self, size_bytes: int) -> bool:
        return size_bytes <= _UNCOUNTED_BYTES or self.used_bytes + size_bytes <= self._limit_bytes


class Allocation:
    """One response body's share of the memory budget, freed when this object is garbage collected."""

    def __init__(self, budget: BodyBudget, size_bytes: int) -> None:
        self._budget = budget
        self._size_bytes = size_bytes if size_bytes > _UNCOUNTED_BYTES else 0
        budget.used_bytes += self._size_bytes

    def __del__(self) -> None:
        self._budget.used_bytes -= self._size_bytes

    def attach(self, body: bytes) -> bytes:
        """Return a copy of `body` that counts against the memory budget until it is garbage collected."""
        if not self._size_bytes:
            return body
        counted = _CountedBody(body)
        counted.allocation = self
        return counted


class _CountedBody(bytes):
    """A response body that keeps its memory budget share alive. Plain `bytes` cannot have attributes."""

    allocation: Allocation
