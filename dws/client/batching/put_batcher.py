"""Write batching: decides which small pending uploads go into one batch, and when the batch starts.

A batch costs the cluster little more than a single page. Under a high load, two batches are kept in flight,
each with half of the uploads, so that new uploads can be collected while others are being stored. The batcher
briefly waits for clients that just got a reply and usually upload again at once; otherwise every other batch
would be small. No upload waits long for another batch, which may be stalled by a server that hangs.
"""

from collections import deque
from math import inf
from typing import Final, Generic, TypeVar

from msgspec import Struct

from dws.protocol.limits import BATCH_MAX_PAGES, INLINE_MAX_BYTES, MIB

Upload = TypeVar("Upload")

_BATCHES_IN_FLIGHT: Final = 2
#: Fewer uploads are not divided, because a second batch costs as much CPU time as a dozen small pages.
SPLIT_MIN_UPLOADS: Final = 24
#: The longest time that an upload waits for an earlier batch to finish.
STALLED_WAIT_S: Final = 0.1
#: The longest time to wait for the next upload of a client that just got its reply.
REJOIN_WAIT_S: Final = 0.010
#: Larger uploads are not batched, because transferring their bytes dominates their cost.
SMALL_MAX_BYTES: Final = INLINE_MAX_BYTES
#: The maximum size of a shared batch. Uploads that do not fit go into the next batch.
JOINED_MAX_BYTES: Final = MIB


class _Waiting(Struct, Generic[Upload]):
    names: list[str]
    size_bytes: int
    since: float
    upload: Upload


class PutBatcher(Generic[Upload]):
    def __init__(self) -> None:
        self._waiting: deque[_Waiting[Upload]] = deque()
        self._batches = self._uploads = 0  # in flight
        self._ended_at = -inf
        self._expected = 0
        """The number of clients whose upload just finished and that will probably upload again at once."""

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def is_idle(self) -> bool:
        return not (self._waiting or self._batches)

    def offer(self, names: list[str], size_bytes: int, upload: Upload, now: float) -> None:
        """Queue an upload for the next write batch. It must fit in one batch and in SMALL_MAX_BYTES."""
        self._waiting.append(_Waiting(names, size_bytes, now, upload))
        self._expected = max(0, self._expected - 1)

    def take(self, now: float) -> list[Upload]:
        """Return the uploads of the next batch if it is due, in arrival order and with no page twice."""
        if not self._waiting or now < self.wake_at():
            return []
        names: set[str] = set()
        uploads: list[Upload] = []
        free_bytes = JOINED_MAX_BYTES
        target_size = self._target_size
        while self._waiting and len(uploads) < target_size:
            first = self._waiting[0]
            is_full = first.size_bytes > free_bytes or len(names) + len(first.names) > BATCH_MAX_PAGES
            if is_full or not names.isdisjoint(first.names):
                break
            self._waiting.popleft()
            names.update(first.names)
            free_bytes -= first.size_bytes
            uploads.append(first.upload)
        self._batches += 1
        self._uploads += len(uploads)
        return uploads

    def ended(self, uploads: int, now: float) -> None:
        """Record that a write batch succeeded or failed, and expect its clients to upload again soon."""
        self._batches -= 1
        self._uploads -= uploads
        if now >= self._ended_at + REJOIN_WAIT_S:
            self._expected = 0  # clients that have not uploaded again by now are no longer expected
        self._expected += uploads
        self._ended_at = now

    def wake_at(self) -> float:
        """Return the time at which the next write batch should start. At least one upload must be queued."""
        if self._batches >= _BATCHES_IN_FLIGHT:
            return self._waiting[0].since + STALLED_WAIT_S
        if len(self._waiting) < self._target_size:
            return self._ended_at + REJOIN_WAIT_S
        return self._waiting[0].since

    @property
    def _target_size(self) -> int:
        """An even share of all running, queued and expected uploads, or all of them if they are few."""
        total = self._uploads + len(self._waiting) + self._expected
        return total if total < SPLIT_MIN_UPLOADS else -(-total // _BATCHES_IN_FLIGHT)
