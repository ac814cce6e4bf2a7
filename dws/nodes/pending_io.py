"""The record of a web server's pending disk operations, which shows a stalled or failing disk."""

from collections.abc import Callable
from typing import Final

from msgspec import Struct

#: After this long, a disk thread is watched for progress within its current operation.
_SLOW_OPERATION_S: Final = 0.2


class PendingIo(Struct):
    """The pending operations of one disk thread, tracked to detect a stalled or failing disk."""

    count: int = 0
    good_at: float = -1.0
    progress_at: float = 0.0  # when the thread last finished an operation, began a disk read or was idle
    failing_since: float | None = None
    read_bytes: int = 0

    def submitted(self, now: float) -> None:
        if not self.count:
            self.progress_at = now
        self.count += 1

    def completed(self, now: float, *, good: bool) -> None:
        self.count -= 1
        self.progress_at = now
        if good:
            self.good_at = now

    def watch_reads(self, now: float, read_bytes: Callable[[], int]) -> None:
        """Count the thread's disk reads as progress. With a cold index, one operation takes thousands."""
        is_slow = self.count and now - self.progress_at >= _SLOW_OPERATION_S
        if is_slow and (total := read_bytes()) > self.read_bytes:
            self.read_bytes, self.progress_at = total, now

    def failing(self, now: float, is_failing: bool) -> None:
        """Record whether the disk is currently failing all operations."""
        self.failing_since = (self.failing_since or now) if is_failing else None

    def age(self, now: float) -> float:
        """Return the seconds since the last successful operation, or -1 if there has been none."""
        return now - self.good_at if self.good_at >= 0 else -1.0

    def wait(self, now: float) -> float:
        """Return how long the disk has been stalled or failing, in seconds."""
        since = [self.progress_at] if self.count else []
        since += [self.failing_since] if self.failing_since is not None else []
        return now - min(since, default=now)
