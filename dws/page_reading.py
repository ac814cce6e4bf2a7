"""One version of a page, or a part of it, read from its holders, in pieces that suit the line.

What lives here: which Reads to send next, and the check of what they bring. What must not: which to ask, and
what to do when one fails (client/, webserver/copying.py).

Guarantees
  - Chunks are handed on in order, each once, and none whose digest is wrong.
  - Another holder may go on in the middle of a chunk. Should its bytes be wrong then, nobody is accused: the
    chunk is read again from one alone.
"""

from collections import deque
from typing import Final, Protocol

from blake3 import blake3

from dws.errors import IntegrityError
from dws.limits import CHUNK_BYTES
from dws.messages import Digests, Read
from patterns.line import FAR_BYTES, Share
from patterns.pieces import Chunk, Pieces
from patterns.transfer import Transfer

#: What is on the way is bounded by the line; this much may have come beyond a piece that is missing.
_CREDIT_BYTES: Final = FAR_BYTES + CHUNK_BYTES


class Version(Protocol):
    """What is to be read, as the balancer tells it."""

    name: str
    version: int
    size: int
    digest: bytes
    list_digest: bytes


class WrongBytes(IntegrityError):
    """source: the server known to have sent them; 0: one of several."""

    def __init__(self, text: str, source: int) -> None:
        super().__init__(text)
        self.source = source


class PageReading:
    """span: the chunks that hold these bytes (start, end). digests: the list of the chunks' digests, joined,
    if it is known; a page of one chunk has none."""

    def __init__(self, page: Version, span: tuple[int, int] | None = None, digests: bytes = b"") -> None:
        self.digests = digests
        self.ready: deque[Chunk] = deque()
        """Chunks for the caller: to be taken out."""
        self._page = page
        start, end = span or (0, page.size)
        last = min(page.size, -(-end // CHUNK_BYTES) * CHUNK_BYTES)
        self._transfer = Transfer(last, CHUNK_BYTES, _CREDIT_BYTES, start - start % CHUNK_BYTES)
        self._pieces = Pieces(self._transfer)
        self._whole: dict[int, tuple[Chunk, set[int]]] = {}
        """Chunks to check as soon as the digests are there, and their sources."""
        self._right: dict[int, Chunk] = {}

    @property
    def done(self) -> bool:
        """All chunks were handed on."""
        return self._transfer.done

    @property
    def has_begun(self) -> bool:
        """Some were."""
        return self._transfer.position > 0

    @property
    def digests_request(self) -> Digests | None:
        """What to ask for before anything else."""
        if self._page.size <= CHUNK_BYTES or self.digests:
            return None
        return Digests(self._page.name, self._page.version)

    def ask(self, share: Share) -> list[Read]:
        """Pieces to ask for now, which count as under way on the share."""
        page = self._page
        return [Read(page.name, page.version, offset, length) for offset, length in self._pieces.ask(share)]

    @property
    def is_asked(self) -> bool:
        """Whether nothing more is to be asked for, unless something is lost."""
        return self._pieces.is_asked

    def lost(self) -> None:
        """What is on the way will not come: another holder is asked from now on."""
        self._pieces.lost()

    def came(self, read: Read, data: Chunk, source: int) -> None:
        """What a Read brought. Raises WrongBytes."""
        if len(data) != read.length:
            raise WrongBytes(f"{len(data)} bytes for {read.length} of {read.name}", source)
        whole = self._pieces.came(read.offset, data, source)
        if whole is not None:
            offset, chunk, sources = whole
            self._whole[offset] = chunk, sources
            self._check_whole()

    def take_digests(self, joined: bytes, source: int) -> None:
        """The list came. Raises WrongBytes."""
        is_long = len(joined) == -(-self._page.size // CHUNK_BYTES) * 32
        if not is_long or blake3(joined).digest() != self._page.list_digest:
            raise WrongBytes(f"wrong digest list of {self._page.name}", source)
        self.digests = joined
        self._check_whole()

    def _check_whole(self) -> None:
        if self.digests_request is not None:
            return
        wrong = None
        while self._whole:
            offset, (chunk, sources) = self._whole.popitem()
            if blake3(chunk).digest() == self._digest(offset):
                self._right[offset] = chunk
                self.ready += [self._right.pop(each) for each in self._transfer.arrive(offset)]
                continue
            self._transfer.fail(offset)
            text = f"wrong digest: the chunk at {offset} of {self._page.name}"
            wrong = WrongBytes(text, sources.pop() if len(sources) == 1 else 0)
        if wrong is not None:
            raise wrong

    def _digest(self, offset: int) -> bytes:
        if self._page.size <= CHUNK_BYTES:
            return self._page.digest
        begin = offset // CHUNK_BYTES * 32
        return self.digests[begin : begin + 32]

    def check(self) -> None:
        self._pieces.check()
