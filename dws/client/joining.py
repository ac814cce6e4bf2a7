"""Which small uploads that wait at one moment are put as one batch.

What lives here: when a batch begins, and which uploads are in it. What must not: sockets, threads, and
what becomes of those whose batch fails (shared_put.py).

A batch takes the cluster little more than a page alone. So two are under way at once, with half of the
uploads each: while one is stored, requests of the other come in. A client that uploads page by page is back
a moment after the answer, and is waited for, or batches would become small by turns.

Nobody waits long for others: a batch may be held up by a server that hangs.
"""

from collections import deque
from math import inf
from typing import Final, Generic, TypeVar

from msgspec import Struct

from dws.limits import BATCH_MAX_PAGES, DIRECT_MAX_BYTES, MIB

Upload = TypeVar("Upload")

_AT_ONCE: Final = 2
#: The longest wait for the end of a batch.
HELD_UP_S: Final = 0.1
#: The longest wait for clients that were answered.
BACK_S: Final = 0.010
#: Larger ones are put alone: it is their bytes that take time.
SMALL_MAX_BYTES: Final = DIRECT_MAX_BYTES
#: Of a batch.
JOINED_MAX_BYTES: Final = MIB


class _Waiting(Struct, Generic[Upload]):
    names: list[str]
    size_bytes: int
    since: float
    upload: Upload


class Joining(Generic[Upload]):
    def __init__(self) -> None:
        self._waiting: deque[_Waiting[Upload]] = deque()
        self._batches = self._uploads = 0  # under way
        self._ended_at = -inf
        self._answered = 0
        """Uploads that ended lately, less those that came since."""

    def __len__(self) -> int:
        """Uploads that wait for their batch to begin."""
        return len(self._waiting)

    @property
    def is_idle(self) -> bool:
        return not (self._waiting or self._batches)

    def offer(self, names: list[str], size_bytes: int, upload: Upload, now: float) -> None:
        """Pages that stay together: no more than a batch has, of at most SMALL_MAX_BYTES."""
        self._waiting.append(_Waiting(names, size_bytes, now, upload))
        self._answered = max(0, self._answered - 1)

    def take(self, now: float) -> list[Upload]:
        """The next batch, if one is to begin now: in the order of `offer`, and no page twice."""
        if not self._waiting or now < self.wake_at():
            return []
        names: set[str] = set()
        uploads: list[Upload] = []
        room_bytes = JOINED_MAX_BYTES
        share = self._share
        while self._waiting and len(uploads) < share:
            first = self._waiting[0]
            is_full = first.size_bytes > room_bytes or len(names) + len(first.names) > BATCH_MAX_PAGES
            if is_full or not names.isdisjoint(first.names):
                break
            self._waiting.popleft()
            names.update(first.names)
            room_bytes -= first.size_bytes
            uploads.append(first.upload)
        self._batches += 1
        self._uploads += len(uploads)
        return uploads

    def ended(self, uploads: int, now: float) -> None:
        """A batch of so many is over, however it went."""
        self._batches -= 1
        self._uploads -= uploads
        if now >= self._ended_at + BACK_S:
            self._answered = 0  # a client that is not back yet will not come
        self._answered += uploads
        self._ended_at = now

    def wake_at(self) -> float:
        """When the next batch begins if nothing happens before. Only while somebody waits."""
        if self._batches >= _AT_ONCE:
            return self._waiting[0].since + HELD_UP_S
        if len(self._waiting) < self._share:
            return self._ended_at + BACK_S
        return self._waiting[0].since

    @property
    def _share(self) -> int:
        """Of a batch, in all uploads that there are or will be in a moment."""
        return -(-(self._uploads + len(self._waiting) + self._answered) // _AT_ONCE)
