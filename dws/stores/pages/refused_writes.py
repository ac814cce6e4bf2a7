"""A page store's memory of the last write that it refused for lack of space, for `dws doctor`."""

from collections.abc import Callable
from typing import NamedTuple

from dws.protocol.limits import REFUSAL_MEMORY_S


class _Refusal(NamedTuple):
    size_bytes: int
    until: float
    is_unforeseen: bool


class RefusedWrites:
    """The writer thread records the results, and any thread may call `size_bytes`."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._last: _Refusal | None = None

    def refused(self, size_bytes: int, *, is_unforeseen: bool) -> None:
        """Record a refusal. It is unforeseen if the disk showed free space, as it does under a user quota."""
        self._last = _Refusal(size_bytes, self._clock() + REFUSAL_MEMORY_S, is_unforeseen)

    def written(self, size_bytes: int) -> None:
        if self._last and size_bytes >= self._last.size_bytes:
            self._last = None

    def size_bytes(self, free_bytes: Callable[[], int]) -> int:
        """Return the size of a recently refused write that would probably be refused again, or 0."""
        last = self._last
        if last and self._clock() < last.until and (last.is_unforeseen or last.size_bytes > free_bytes()):
            return last.size_bytes
        return 0
