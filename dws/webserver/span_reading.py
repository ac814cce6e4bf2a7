"""Read byte ranges (spans) of stored pages from the local disk, or else from other replicas.

Guarantees:
  - Data is returned in order, and only from chunks whose digest was verified.
  - At most _AHEAD_CHUNKS chunks are in flight or in memory, and `take` never waits for the disk.
  - If a replica is missing, unresponsive or damaged, the next is tried. Damage is reported to its server.
"""

import itertools
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from blake3 import blake3
from msgspec import Struct

from dws.errors import IntegrityError, Unreachable
from dws.protocol.effects import Effects, Purpose
from dws.protocol.limits import CHUNK_BYTES, INLINE_MAX_BYTES
from dws.protocol.messages import AssemblePart, DigestList, Digests, Doubt, Read, ReadData, ServerRef, Span
from dws.protocol.names import MULTIPART_PARTS
from dws.protocol.page_reading import PageReading, WrongBytes
from dws.stores.interface import PageStore
from dws.webserver.events import AskPeer, Load
from patterns.line import Line, Share

_AHEAD_CHUNKS: Final = 8
#: The chunks that are read from the local disk at the same time.
_LOADED_CHUNKS: Final = 3
#: The timeout for a corruption report to another server. Nothing waits for the reply.
_REPORT_TIMEOUT_S: Final = 1.0


class SpanQuestion(Purpose, frozen=True):
    """The I/O label for reading part of a page from another web server, to copy it into a new page."""

    key: int  # of the assembly
    attempt: int  # identifies one try at one chunk; 0 if the reply is to be ignored
    read: Read | None  # None in a request for the chunk digests
    asked_at: float


class SpanLoad(Purpose, frozen=True):
    """The I/O label for reading a chunk from this server's disk, to copy it into a new page."""

    key: int  # of the assembly
    number: int


class SpanOrigin(Struct):
    """A stored page that a byte range is copied from. `holders` lists the other servers with it, best first.
    """

    name: str
    version: int
    size: int
    digest: bytes
    list_digest: bytes
    holders: list[ServerRef]
    is_local: bool = True
    """True until the local copy turns out to be missing or damaged."""
    digest_list: bytes = b""

    @property
    def lacks_digests(self) -> bool:
        return self.size > CHUNK_BYTES and not self.digest_list

    def chunk_digest(self, index: int) -> bytes:
        return self.digest_list[32 * index : 32 * index + 32] or self.digest

    def can_adopt(self, span: Span) -> bool:
        """Return True if a new page may take over this page's files for `span`, which holds for the whole of
        a multipart upload's part. Other pages outlive the copy, and should not share its fate on a bad disk.
        """
        return self.name.startswith(MULTIPART_PARTS) and span.size == self.size > INLINE_MAX_BYTES


class Piece(Struct):
    """Data copied from a stored page, to be written at `offset` of a new page."""

    page: int
    offset: int
    data: memoryview
    cost_bytes: int  # the size of the whole chunk that had to be read
    chunk_digest: bytes = b""
    origin: Span | None = None  # where the data is on this server, if the new page may adopt it there


class _Chunk(Struct):
    """The byte range [start, end) of a source page, which is within one chunk."""

    source: SpanOrigin
    part: AssemblePart
    start: int
    end: int
    untried: list[ServerRef]
    data: bytes | memoryview | None = None
    is_remote: bool = False
    damaged_copies: int = 0
    missed_copies: int = 0
    is_loading: bool = False

    @property
    def is_unread(self) -> bool:
        return self.data is None and not (self.is_remote or self.is_loading)

    @property
    def read(self) -> Read:
        return Read(self.source.name, self.source.version, self.start - self.start % CHUNK_BYTES, CHUNK_BYTES)


class _Attempt(Struct):
    chunk: _Chunk
    holder: ServerRef
    reading: PageReading
    share: Share


class SpanReading:
    """A reader of the byte ranges that one request copies from stored pages, local or on other servers.

    Its methods raise IntegrityError or Unreachable if no replica delivers a chunk.
    """

    def __init__(
        self, key: int, store: PageStore, lines: dict[str, Line],
        report_corrupt: Callable[[str, int], Effects], effects: Effects,
    ) -> None:  # fmt: skip
        self._key = key
        self._store = store
        self._lines = lines  # the state of each network link, by endpoint
        self._report_corrupt = report_corrupt  # schedules a check of a local page
        self._effects = effects  # requests to other servers are appended here
        self._waiting: deque[tuple[SpanOrigin, AssemblePart, int]] = deque()
        self._open: deque[_Chunk] = deque()
        self._attempts: dict[int, _Attempt] = {}
        self._loads: dict[int, _Chunk] = {}
        self._numbers = itertools.count(1)
        self._failed: set[int] = set()
        """The ids of the web servers from which a read has failed. They are tried last."""

    @property
    def done(self) -> bool:
        return not (self._waiting or self._open)

    def add(self, source: SpanOrigin, part: AssemblePart, start: int) -> None:
        """Queue a byte range of a source page for reading, beginning at byte `start` of that page."""
        if start < part.span.end:
            self._waiting.append((source, part, start))

    def take(self, now: float) -> Piece | None:
        """Return the next piece of the source pages' byte ranges, or None if it has not been read yet."""
        self._look_ahead(now)
        if not self._open:
            return None
        chunk = self._open[0]
        if chunk.is_unread:
            self._read_local(chunk, now)
        if chunk.data is None:
            return None
        self._open.popleft()
        data = memoryview(chunk.data)[chunk.start % CHUNK_BYTES :][: chunk.end - chunk.start]
        part, source = chunk.part, chunk.source
        is_adopted = not chunk.is_remote and source.can_adopt(part.span)
        return Piece(
            part.page, part.offset + chunk.start - part.span.start, data, len(chunk.data),
            source.chunk_digest(chunk.start // CHUNK_BYTES),
            Span(source.name, source.version, chunk.start, chunk.end) if is_adopted else None,
        )  # fmt: skip

    def _look_ahead(self, now: float) -> None:
        while self._waiting and len(self._open) < _AHEAD_CHUNKS:
            source, part, start = self._waiting[0]
            if source.is_local and not source.digest_list:
                self._load_local_digests(source)
            if source.lacks_digests and self._open and self._open[-1].source is source:
                return  # wait for the digests, which arrive with the previous chunk
            end = min(part.span.end, start - start % CHUNK_BYTES + CHUNK_BYTES)
            self._waiting.popleft()
            if end < part.span.end:
                self._waiting.appendleft((source, part, end))
            self._open.append(_Chunk(source, part, start, end, list(source.holders)))
            if not source.is_local:
                self._try_next(self._open[-1], now)

    def _load_local_digests(self, source: SpanOrigin) -> None:
        listed = self._store.digest_list(source.name, source.version)
        if listed is None:
            source.is_local = False
        elif source.lacks_digests and blake3(listed).digest() != source.list_digest:
            source.is_local = False
            self._effects += self._report_corrupt(source.name, source.version)
        else:
            source.digest_list = listed

    def _read_local(self, chunk: _Chunk, now: float) -> None:
        """Read a chunk from the page cache. If it is not there, have it and the next chunks loaded."""
        read = chunk.read
        if (data := self._store.read_cached(read.name, read.version, read.offset, read.length)) is not None:
            self._take_local(chunk, data, now)
            return
        for each in itertools.islice(self._open, _LOADED_CHUNKS):
            if each.is_unread:
                self._loads[number := next(self._numbers)] = each
                each.is_loading = True
                self._effects.append(Load(each.read, SpanLoad(self._key, number)))

    def loaded(self, load: SpanLoad, data: bytes | None, now: float) -> None:
        if (chunk := self._loads.pop(load.number, None)) is not None:
            self._take_local(chunk, data, now)

    def _take_local(self, chunk: _Chunk, data: bytes | None, now: float) -> None:
        source, index = chunk.source, chunk.start // CHUNK_BYTES
        if data is not None:
            if blake3(data).digest() == source.chunk_digest(index):
                chunk.data = data
                return
            chunk.damaged_copies += 1
            self._effects += self._report_corrupt(source.name, source.version)
        source.is_local = False
        self._try_next(chunk, now)

    def _try_next(self, chunk: _Chunk, now: float) -> None:
        source = chunk.source
        if not chunk.untried:
            if chunk.damaged_copies and not chunk.missed_copies:
                raise IntegrityError(f"every live copy of the source {source.name} is damaged")
            raise Unreachable(f"cannot read the source {source.name} from any of its replicas")
        holder = min(chunk.untried, key=lambda each: each.number in self._failed)
        chunk.untried.remove(holder)
        chunk.is_remote = True
        reading = PageReading(source, (chunk.start, chunk.end), source.digest_list)
        share = Share(self._lines.setdefault(holder.endpoint, Line()))
        number = next(self._numbers)
        self._attempts[number] = _Attempt(chunk, holder, reading, share)
        if reading.digests_request is not None:
            self._ask(number, reading.digests_request, now)
        self._request_pieces(number, now)

    def _request_pieces(self, number: int, now: float) -> None:
        attempt = self._attempts[number]
        for read in attempt.reading.ask(attempt.share, for_copy=True):
            self._ask(number, read, now)

    def _ask(self, number: int, message: Read | Digests, now: float) -> None:
        attempt = self._attempts[number]
        question = SpanQuestion(self._key, number, message if isinstance(message, Read) else None, now)
        timeout_s = attempt.share.line.patience_s
        self._effects.append(AskPeer(attempt.holder.endpoint, message, question, timeout_s))

    def answered(self, question: SpanQuestion, message: Any, data: memoryview, now: float) -> bool:
        """Handle another web server's reply to a read of a source page. Return True if the reply is valid and
        for the chunk that `take` returns next."""
        attempt = self._attempts.get(question.attempt)
        if attempt is None:
            return False
        chunk, holder, reading = attempt.chunk, attempt.holder, attempt.reading
        if not isinstance(message, ReadData | DigestList):
            chunk.missed_copies += 1
            self._fail_over(question.attempt, now)
            return False
        try:
            if question.read is None:
                reading.take_digests(bytes(data), holder.number)
                chunk.source.digest_list = reading.digests
            else:
                attempt.share.came(question.read.length, question.asked_at, now)
                reading.came(question.read, data, holder.number)
        except WrongBytes:
            report = Doubt([(chunk.source.name, chunk.source.version)])
            unawaited = SpanQuestion(self._key, 0, None, now)
            self._effects.append(AskPeer(holder.endpoint, report, unawaited, _REPORT_TIMEOUT_S))
            chunk.damaged_copies += 1
            self._fail_over(question.attempt, now)
            return False
        if reading.done:
            chunk.data = reading.ready.popleft()
            self._attempts.pop(question.attempt).share.end()
        else:
            self._request_pieces(question.attempt, now)
        return chunk is self._open[0]

    def hoped_until(self, question: SpanQuestion) -> float:
        """Return a remote read's deadline, which is extended while its server answers other requests."""
        attempt = self._attempts.get(question.attempt)
        return 0.0 if attempt is None else attempt.share.line.silent_at(question.asked_at)

    def unanswered(self, question: SpanQuestion, now: float) -> None:
        attempt = self._attempts.get(question.attempt)
        if attempt is not None:
            attempt.share.line.reset()
            attempt.chunk.missed_copies += 1
            self._fail_over(question.attempt, now)

    def _fail_over(self, number: int, now: float) -> None:
        attempt = self._attempts.pop(number)
        attempt.share.end()
        self._failed.add(attempt.holder.number)
        self._try_next(attempt.chunk, now)

    def cancel(self) -> None:
        """Cancel all queued and in-flight reads of source pages for this server-side copy."""
        for attempt in self._attempts.values():
            attempt.share.end()
        self._attempts.clear()
        self._loads.clear()
        self._waiting.clear()
        self._open.clear()

    def check(self) -> None:
        """Assert that exactly one request is in flight for each chunk awaited from another server."""
        assert len(self._open) <= _AHEAD_CHUNKS
        assert len(self._attempts) == sum(chunk.is_remote and chunk.data is None for chunk in self._open)
