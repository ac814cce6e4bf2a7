"""Reads one version of a page, or a byte range of it, in pieces sized for the network link.

A page consists of checksummed chunks, which are delivered in order, exactly once, and only after
verification. After a failover, one chunk may contain bytes from two servers. If it is corrupt, the faulty
server is unknown, so neither is reported and the chunk is read again from a single server.
"""

from collections import deque
from typing import Final, Protocol

from blake3 import blake3

from dws.errors import IntegrityError
from dws.protocol.limits import CHUNK_BYTES
from dws.protocol.messages import Digests, Read
from patterns.line import FAR_BYTES, Share
from patterns.pieces import Chunk, Pieces
from patterns.transfer import Transfer

#: The maximum data buffered beyond a missing piece. The link's window separately limits data in flight.
_CREDIT_BYTES: Final = FAR_BYTES + CHUNK_BYTES


class Version(Protocol):
    """The name, version number, size and checksums of the page to download, as the balancer reported them."""

    name: str
    version: int
    size: int
    digest: bytes
    list_digest: bytes


class WrongBytes(IntegrityError):
    """Received data is corrupt. `source` is the server that sent it, or 0 if it came from several.

    `is_content` is True if a chunk failed its checksum, and False for a wrong length or list of checksums.
    """

    def __init__(self, text: str, source: int, is_content: bool = False) -> None:
        super().__init__(text)
        self.source = source
        self.is_content = is_content


def chunk_digest(digests: bytes, offset: int) -> bytes:
    """Return the digest of the chunk at `offset`, given the concatenated digests of all chunks."""
    begin = offset // CHUNK_BYTES * 32
    return digests[begin : begin + 32]


class PageReading:
    """The state of one page download: which pieces to request next, and which chunks are verified.

    `span` limits the read to the chunks that cover bytes (start, end). `digests` holds the concatenated chunk
    digests if they are known; a single-chunk page has none.
    """

    def __init__(self, page: Version, span: tuple[int, int] | None = None, digests: bytes = b"") -> None:
        self.digests = digests
        self.ready: deque[Chunk] = deque()
        """Downloaded chunks that passed their digest check, in order. The caller removes them."""
        self._page = page
        start, end = span or (0, page.size)
        last = min(page.size, -(-end // CHUNK_BYTES) * CHUNK_BYTES)
        self._transfer = Transfer(last, CHUNK_BYTES, _CREDIT_BYTES, start - start % CHUNK_BYTES)
        self._first_offset = self._transfer.position
        self._pieces = Pieces(self._transfer)
        self._unverified: dict[int, tuple[Chunk, set[int]]] = {}
        """Offset → (chunk, servers that sent it), for chunks that arrived before the digests to check them.
        """
        self._verified: dict[int, Chunk] = {}

    @property
    def done(self) -> bool:
        """True once all chunks have been delivered."""
        return self._transfer.done

    @property
    def has_begun(self) -> bool:
        """True once a chunk has been delivered."""
        return self._transfer.position > self._first_offset

    @property
    def digests_request(self) -> Digests | None:
        """The request for the page's chunk digests, to be sent first, or None if it is not needed."""
        if self._page.size <= CHUNK_BYTES or self.digests:
            return None
        return Digests(self._page.name, self._page.version)

    def ask(self, share: Share, *, for_copy: bool = False) -> list[Read]:
        """Return the read requests to send now, and count them against this download's in-flight limit."""
        page, pieces = self._page, self._pieces.ask(share)
        return [Read(page.name, page.version, offset, length, for_copy) for offset, length in pieces]

    @property
    def is_asked(self) -> bool:
        """True if every byte range of the download has been requested."""
        return self._pieces.is_asked

    def lost(self) -> None:
        """Give up on this download's unanswered requests, so that they are resent to another replica."""
        self._pieces.lost()

    def came(self, read: Read, data: Chunk, source: int) -> None:
        """Process one received byte range of the page. Raises WrongBytes if the data is corrupt."""
        if len(data) != read.length:
            raise WrongBytes(f"received {len(data)} bytes instead of {read.length} for {read.name}", source)
        whole = self._pieces.came(read.offset, data, source)
        if whole is not None:
            offset, chunk, sources = whole
            self._unverified[offset] = chunk, sources
            self._verify_chunks()

    def take_digests(self, joined: bytes, source: int) -> None:
        """Store the page's list of chunk checksums, and verify the chunks that arrived before the list.

        Raises WrongBytes if the list or one of those chunks is corrupt.
        """
        has_right_length = len(joined) == -(-self._page.size // CHUNK_BYTES) * 32
        if not has_right_length or blake3(joined).digest() != self._page.list_digest:
            raise WrongBytes(f"received corrupt chunk checksums for {self._page.name}", source)
        self.digests = joined
        self._verify_chunks()

    def _verify_chunks(self) -> None:
        if self.digests_request is not None:
            return
        wrong = None
        while self._unverified:
            offset, (chunk, sources) = self._unverified.popitem()
            if blake3(chunk).digest() == self._digest(offset):
                self._verified[offset] = chunk
                self.ready += [self._verified.pop(each) for each in self._transfer.arrive(offset)]
                continue
            self._transfer.fail(offset)
            text = f"wrong digest: the chunk at offset {offset} of {self._page.name}"
            wrong = WrongBytes(text, sources.pop() if len(sources) == 1 else 0, is_content=True)
        if wrong is not None:
            raise wrong

    def _digest(self, offset: int) -> bytes:
        if self._page.size <= CHUNK_BYTES:
            return self._page.digest
        return chunk_digest(self.digests, offset)

    def check(self) -> None:
        self._pieces.check()
