"""The chunks of a transfer, asked for in pieces as large and as many as the line takes.

What lives here: which piece is asked for next, and the chunks that have come in part. What must not: sockets,
which source to ask, whether the bytes are right.

Guarantees
  - Nothing is asked for twice, unless it was said to be lost; and what comes late all the same is taken.
  - A chunk that comes in one piece is handed on as it came: nobody copies it.
"""

from collections import deque

from patterns.line import PIECE_MIN_BYTES, Share
from patterns.transfer import Transfer

Chunk = bytes | memoryview


class _Partial:
    """A chunk of which something is missing; it is looked at in grains of PIECE_MIN_BYTES."""

    __slots__ = ("data", "length", "missing", "sources")

    def __init__(self, length: int) -> None:
        self.length = length
        self.data = bytearray()
        self.missing = (1 << -(-length // PIECE_MIN_BYTES)) - 1  # a bit for each grain
        self.sources: set[int] = set()


class Pieces:
    """transfer: its chunks are multiples of PIECE_MIN_BYTES long, but for the last."""

    def __init__(self, transfer: Transfer) -> None:
        self.transfer = transfer
        self._partials: dict[int, _Partial] = {}
        self._wanted: deque[tuple[int, int]] = deque()  # (offset, length), within one chunk each
        self._asked: dict[int, int] = {}

    def ask(self, share: Share) -> list[tuple[int, int]]:
        """(offset, length) of pieces to ask for now. They count as under way on the share."""
        asked = []
        while (piece := self._next(share)) is not None:
            self._asked[piece[0]] = piece[1]
            share.ask(piece[1])
            asked.append(piece)
        return asked

    @property
    def is_asked(self) -> bool:
        """Whether all has been asked for, and nothing of it is lost."""
        return not self._wanted and self.transfer.is_asked

    def _next(self, share: Share) -> tuple[int, int] | None:
        if self.is_asked or share.room() <= 0:
            return None
        while True:
            if not self._wanted:
                for offset, length in self.transfer.ask(1):
                    self._partials[offset] = _Partial(length)
                    self._wanted.append((offset, length))
                if not self._wanted:
                    return None
            offset, length = self._wanted.popleft()
            piece_bytes = min(length, share.line.piece_bytes)
            if length > piece_bytes:
                self._wanted.appendleft((offset + piece_bytes, length - piece_bytes))
            chunk = self._chunk_of(offset)
            partial = self._partials.get(chunk)
            # What was lost may have come late.
            if partial is not None and partial.missing & _grains(offset - chunk, piece_bytes):
                return offset, piece_bytes

    def came(self, offset: int, data: Chunk, source: int = 0) -> tuple[int, Chunk, set[int]] | None:
        """A piece is here. If its chunk is whole now: where that begins, its bytes, and whose they are."""
        # One that comes late may be shorter than what has been asked for there since.
        if len(data) >= self._asked.get(offset, 0):
            self._asked.pop(offset, None)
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
        partial.missing &= ~_grains(begin, len(data))
        if partial.missing:
            return None
        del self._partials[chunk]
        return chunk, memoryview(partial.data), partial.sources

    def lost(self) -> None:
        """The source is asked no more: all that is under way is to be asked for again, first."""
        self._wanted.extendleft(sorted(self._asked.items(), reverse=True))
        self._asked.clear()

    def _chunk_of(self, offset: int) -> int:
        return offset - offset % self.transfer.chunk_bytes

    def check(self) -> None:
        """Chunks that are not whole are on the way; what is missing of them is wanted or asked for."""
        self.transfer.check()
        assert len(self._partials) <= self.transfer.outstanding
        spans = [*self._wanted, *self._asked.items()]
        for chunk, partial in self._partials.items():
            covered = 0
            for offset, length in spans:
                if self._chunk_of(offset) == chunk:
                    covered |= _grains(offset - chunk, length)
            assert partial.missing & ~covered == 0


def _grains(begin: int, length: int) -> int:
    """The bits of the grains that these bytes of a chunk fill."""
    return (1 << -(-(begin + length) // PIECE_MIN_BYTES)) - (1 << begin // PIECE_MIN_BYTES)
