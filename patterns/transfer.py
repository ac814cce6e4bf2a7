"""Chunked transfer of a large object, with credit-based flow control and resumption from any chunk.

Guarantees
  - At most credit_bytes are requested but not yet delivered to the consumer. This limits memory use at both
    ends, and makes a slow consumer slow down its producer.
  - Chunks are delivered in order and once each, in whatever order they arrive.
  - A failed chunk is requested again before any new chunk. The caller may use any source for it.
  - Chunks requested past the end, before the size was known, are discarded. Their replies are not errors.
Not guaranteed: that any source serves a chunk. The caller must limit retries.

Based on "model three" of the zguide's file transfer, which counts messages. Counting bytes instead limits
memory use for any chunk size.
"""

from collections import deque
from typing import Final

from patterns.errors import LocalError, RemoteError

WANTED, ON_THE_WAY, ARRIVED = "wanted", "on the way", "arrived"
HANDED_ON, PAST_THE_END = "handed on", "past the end"

#: (chunk state, event) → next state. `resume` resets all chunks from its offset onwards to WANTED.
TRANSITIONS: Final[dict[tuple[str, str], str]] = {
    (WANTED, "ask"): ON_THE_WAY,
    (ON_THE_WAY, "fail"): WANTED,
    (ON_THE_WAY, "arrive"): ARRIVED,
    (ARRIVED, "all before arrived"): HANDED_ON,
    (WANTED, "end before it"): PAST_THE_END,
    (ON_THE_WAY, "end before it"): PAST_THE_END,
    (ARRIVED, "end before it"): PAST_THE_END,
    (PAST_THE_END, "fail"): PAST_THE_END,
    (PAST_THE_END, "arrive"): PAST_THE_END,
}

_HISTORY: Final = 32


class Transfer:
    """Tracks which chunks of one object to request, and which can be delivered to the consumer.

    Args:
        size: The object's size in bytes, or None if it is unknown until `ends_at` is called.
        chunk_bytes: Bytes per request. Larger means fewer requests; smaller reveals a slow source sooner.
        credit_bytes: Maximum bytes requested but not yet delivered; at least one chunk. It should cover the
            bandwidth-delay product; more only costs memory.
    """

    def __init__(self, size: int | None, chunk_bytes: int, credit_bytes: int, start: int = 0) -> None:
        if chunk_bytes < 1 or credit_bytes < chunk_bytes or start < 0 or start % chunk_bytes:
            raise LocalError(
                "chunk_bytes must be in [1, credit_bytes], and start a non-negative multiple of chunk_bytes"
            )
        if size is not None and size < start:
            raise LocalError(f"object size {size} is less than the start offset {start} of the transfer")
        self.size = size
        self.position = start
        """The offset up to which all data has been delivered to the consumer."""
        self.chunk_bytes = chunk_bytes
        self._credit_bytes = credit_bytes
        self._next = start
        # Offsets of the chunks from `position` to `_next`, by state. WANTED holds failed chunks, oldest
        # first.
        self._by_state: dict[str, dict[int, None]] = {WANTED: {}, ON_THE_WAY: {}, ARRIVED: {}}
        self._history: deque[str] = deque(maxlen=_HISTORY)

    @property
    def done(self) -> bool:
        return self.size is not None and self.position >= self.size

    @property
    def outstanding(self) -> int:
        """The number of chunks that have been requested and have not arrived yet."""
        return len(self._by_state[ON_THE_WAY])

    @property
    def is_asked(self) -> bool:
        """True if every chunk has been requested and none is waiting for a retry."""
        return self.size is not None and self._next >= self.size and not self._by_state[WANTED]

    def ask(self, limit: int = 1 << 30) -> list[tuple[int, int]]:
        """Return up to `limit` (offset, length) chunks to request now, and mark them as in flight."""
        offsets = list(self._by_state[WANTED])[:limit]
        while len(offsets) < limit and self._has_credit():
            offsets.append(self._next)
            self._next += self.chunk_bytes
        for offset in offsets:
            self._step(offset, "ask")
        return [(offset, self._length(offset)) for offset in offsets]

    def arrive(self, offset: int) -> list[int]:
        """Record a chunk's arrival, and return the offsets of the chunks now ready for in-order delivery.

        Raise RemoteError if the chunk was not in flight.
        """
        self._step(offset, "arrive")
        ready = []
        while self.position in self._by_state[ARRIVED]:
            self._step(self.position, "all before arrived")
            ready.append(self.position)
            self.position += self._length(self.position)
        return ready

    def fail(self, offset: int) -> None:
        """Mark a chunk as failed, so that it is requested again. Raise RemoteError if it is not in flight."""
        self._step(offset, "fail")

    def ends_at(self, size: int) -> None:
        """Set the total size of the transferred object. Call this before `arrive` for its last chunk.

        Raise LocalError if more data was already delivered, or if a different size is already known.
        """
        if size < self.position:
            raise LocalError(f"object size {size} is below the delivered size {self.position}", self._history)
        if self.size not in (None, size):
            raise LocalError(f"object size {size} differs from the known size {self.size}", self._history)
        for offset in [offset for chunks in self._by_state.values() for offset in chunks if offset >= size]:
            self._step(offset, "end before it")
        self.size = size

    def resume(self, offset: int) -> None:
        """Continue the download from byte `offset`, forgetting all chunks that were requested but not
        delivered. Raise RemoteError unless `offset` is a chunk boundary or the download's total size."""
        at_edge = offset >= 0 and not offset % self.chunk_bytes
        if offset != self.size and not (at_edge and (self.size is None or offset < self.size)):
            raise RemoteError(f"cannot resume at offset {offset}: not a chunk boundary", self._history)
        self.position = self._next = offset
        for chunks in self._by_state.values():
            chunks.clear()
        self._history.append(f"resumed at {offset}")

    def _has_credit(self) -> bool:
        if self.size is None:
            return self._next + self.chunk_bytes <= self.position + self._credit_bytes
        # The last chunk may be short, and needs credit only for its actual length.
        end = min(self._next + self.chunk_bytes, self.size)
        return self._next < self.size and end <= self.position + self._credit_bytes

    def _length(self, offset: int) -> int:
        return self.chunk_bytes if self.size is None else min(self.chunk_bytes, self.size - offset)

    def _state(self, offset: int) -> str:
        for state, chunks in self._by_state.items():
            if offset in chunks:
                return state
        if offset < self.position:
            return HANDED_ON
        if self.size is not None and self.size <= offset < self._next and not offset % self.chunk_bytes:
            return PAST_THE_END
        return WANTED

    def _step(self, offset: int, event: str) -> None:
        before = self._state(offset)
        after = TRANSITIONS.get((before, event))
        if after is None:
            raise RemoteError(f"unexpected {event!r} for chunk at {offset} (state: {before})", self._history)
        self._history.append(f"{offset} {before} --{event}--> {after}")
        if before in self._by_state:
            self._by_state[before].pop(offset, None)
        if after in self._by_state:
            self._by_state[after][offset] = None

    def check(self) -> None:
        """Assert that undelivered chunks stay within the flow-control limit and have one state each."""
        offsets = [offset for chunks in self._by_state.values() for offset in chunks]
        end = self._next if self.size is None else min(self._next, self.size)
        assert end - self.position <= self._credit_bytes
        assert sorted(offsets) == list(range(self.position, end, self.chunk_bytes))
