"""Splits each fixed-size chunk of a transfer into pieces (requests sized for the network link).

Guarantees
  - No range is requested twice unless it was reported lost. A lost piece that arrives late is still used.
  - A chunk is reassembled from its pieces. If it arrives in one piece, it is passed on without being copied.
"""

from collections import deque

from patterns.line import PIECE_MIN_BYTES, Share
from patterns.transfer import Transfer

Chunk = bytes | memoryview


class _Partial:
    """A partly received chunk of a transfer, with a bitmap of the blocks that are still missing."""

    __slots__ = ("data", "length", "missing", "sources")

    def __init__(self, length: int) -> None:
        self.length = length
        self.data = bytearray()
        self.missing = (1 << -(-length // PIECE_MIN_BYTES)) - 1  # one bit per missing block
        self.sources: set[int] = set()


class Pieces:
    """Chooses which byte ranges (pieces) of a transfer to request next, and reassembles them into chunks.

    The transfer's chunk size must be a multiple of PIECE_MIN_BYTES.
    """

    def __init__(self, transfer: Transfer) -> None:
        self.transfer = transfer
        self._partials: dict[int, _Partial] = {}
        self._to_request: deque[tuple[int, int]] = deque()  # (offset, length); no range spans two chunks
        self._in_flight: dict[int, int] = {}

    def ask(self, share: Share) -> list[tuple[int, int]]:
        """Return the (offset, length) ranges to request now, within the flow-control allowance `share`."""
        asked = []
        while (piece := self._next(share)) is not None:
            self._in_flight[piece[0]] = piece[1]
            share.ask(piece[1])
            asked.append(piece)
        return asked

    @property
    def is_asked(self) -> bool:
        """True if every byte range of the transfer has been requested and none is waiting for a retry."""
        return not self._to_request and self.transfer.is_asked

    def _next(self, share: Share) -> tuple[int, int] | None:
        if self.is_asked or share.room() <= 0:
            return None
        while True:
            if not self._to_request:
                for offset, length in self.transfer.ask(1):
                    self._partials[offset] = _Partial(length)
                    self._to_request.append((offset, length))
                if not self._to_request:
                    return None
            offset, length = self._to_request.popleft()
            piece_bytes = min(length, share.line.piece_bytes)
            if length > piece_bytes:
                self._to_request.appendleft((offset + piece_bytes, length - piece_bytes))
            chunk = self._chunk_of(offset)
            partial = self._partials.get(chunk)
            # Skip a range that was reported lost but has arrived since.
            if partial is not None and partial.missing & _block_mask(offset - chunk, piece_bytes):
                return offset, piece_bytes

    def came(self, offset: int, data: Chunk, source: int = 0) -> tuple[int, Chunk, set[int]] | None:
        """Store a downloaded byte range in its chunk, the unit in which a transfer delivers data. If the
        chunk is now complete, return its offset, its data and the ids of the sources that supplied it."""
        # A late piece may be shorter than a newer request for the same offset.
        if len(data) >= self._in_flight.get(offset, 0):
            self._in_flight.pop(offset, None)
        chunk = self._chunk_of(offset)
        partial = self._partials.get(chunk)
        if partial is None:
            return None
        partial.sources.add(source)
        if len(data) == partial.length:
            del self._partials[chunk]
            return chunk, data, {source}
        if not partial.data:
            partial.data = bytearray(partial.length)
        begin = offset - chunk
        partial.data[begin : begin + len(data)] = data
        partial.missing &= ~_block_mask(begin, len(data))
        if partial.missing:
            return None
        del self._partials[chunk]
        return chunk, memoryview(partial.data), partial.sources

    def lost(self) -> None:
        """Mark all unanswered byte ranges as lost, so that they are requested again before new ones."""
        self._to_request.extendleft(sorted(self._in_flight.items(), reverse=True))
        self._in_flight.clear()

    def _chunk_of(self, offset: int) -> int:
        return offset - offset % self.transfer.chunk_bytes

    def check(self) -> None:
        """Assert that every missing byte of a partly received chunk is requested or queued for request."""
        self.transfer.check()
        assert len(self._partials) <= self.transfer.outstanding
        spans = [*self._to_request, *self._in_flight.items()]
        for chunk, partial in self._partials.items():
            covered = 0
            for offset, length in spans:
                if self._chunk_of(offset) == chunk:
                    covered |= _block_mask(offset - chunk, length)
            assert partial.missing & ~covered == 0


def _block_mask(begin: int, length: int) -> int:
    return (1 << -(-(begin + length) // PIECE_MIN_BYTES)) - (1 << begin // PIECE_MIN_BYTES)
