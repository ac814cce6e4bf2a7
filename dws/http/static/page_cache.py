"""A size-limited in-memory cache of small pages and their prepared responses, by page version.

The caller must know which version is visible, from the balancer or from its lease. On a web server, an
evicted page's response heads stay cached, because building a head costs more than reading the page from the
store.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from itertools import starmap
from sys import getsizeof
from typing import Final, NamedTuple

from msgspec import Struct

from dws.http.content.conditional import is_utf8, page_type
from dws.http.content.encodings import accepted_encodings, is_compressible
from dws.httpd.headers import Headers, ResponseHead, response_head
from dws.limits import CHUNK_BYTES, KIB, MIB
from dws.messages import Record

#: The cache size per process, including response heads and keys. Least recently used pages are evicted.
_HELD_BYTES_MAX: Final = 64 * MIB
#: A page of any kind up to here, and text up to there, since it is sent encoded.
PAGE_MAX: Final = 256 * KIB
TEXT_MAX: Final = 8 * MIB
#: What a page takes besides its bytes.
_OVERHEAD_BYTES: Final = 2 * KIB
#: Ways in which one page is asked for: paths and Accept-Encoding fields.
_ANSWERS_MAX: Final = 32
#: On a web server, the limit for the response heads of evicted pages. The oldest are dropped first.
_HEADS_BYTES_MAX: Final = 64 * MIB
_HEAD_OVERHEAD_BYTES: Final = KIB
#: After so many reads from the store a page is worth its memory again.
_READS_MAX: Final = 100

#: How a page is asked for: the path, after a released file's variant; and Accept-Encoding.
CacheKey = tuple[str, str | None]


def is_small(record: Record) -> bool:
    """Whether it is held as a whole."""
    if record.size <= PAGE_MAX:
        return True
    return record.size <= TEXT_MAX and is_compressible(page_type(record), record.size)


class Precompressed(NamedTuple):
    """A precompressed file, such as `app.js.gz`, that is sent for the page beside it."""

    record: Record
    body: bytes


class CachedPage:
    """One version of a page, its bytes checked.

    key: by which it is held; its name, unless it is a released file.
    answers: head and body of a plain 200, for the same request again.
    bodies: by encoding, "" for none; empty where it was no shorter.
    siblings: by encoding, as the site has compressed it; None: they were not looked for yet.
    """

    __slots__ = ("answers", "bodies", "encoding", "is_utf8", "key", "record", "siblings", "size_bytes")

    def __init__(self, record: Record, body: bytes, key: str = "") -> None:
        self.key = key or record.name
        self.record = record
        self.bodies = {"": body}
        self.siblings: dict[str, Precompressed] | None = None
        self.is_utf8 = is_utf8(body[:CHUNK_BYTES], len(body) <= CHUNK_BYTES, page_type(record))
        self.answers: dict[CacheKey, tuple[ResponseHead, bytes]] = {}
        self.encoding = asyncio.Lock()
        """Held while an encoding is made: other requests for it wait."""
        self.size_bytes = 0

    def encodings(self, accept: str | None) -> tuple[str, ...]:
        """Those that it may be sent in, the best first."""
        record = self.record
        return accepted_encodings(accept) if is_compressible(page_type(record), record.size) else ()

    def keep_answer(self, path: str, accept: str | None, headers: Headers, body: bytes) -> None:
        """Cache a response. Call `PageCache.keep` afterwards, so that its size is counted."""
        if len(self.answers) >= _ANSWERS_MAX:
            self.answers.clear()
        # A head that HTTP cannot carry was reported when it was to be sent.
        with suppress(ValueError):
            self.answers[path, accept] = response_head(200, tuple(headers), len(body)), body


class EvictedPage(Struct, gc=False):
    """What is left of a CachedPage. heads: of those of its answers that have the bytes as they are stored."""

    record: Record
    heads: dict[CacheKey, ResponseHead]
    size_bytes: int
    reads: int = 0
    get: Callable[[], bytes | None] | None = None


class PageCache:
    """Pages by name or key, the newest version that was asked for; the one least recently sent goes first."""

    def __init__(self, most_bytes: int = _HELD_BYTES_MAX, *, has_store: bool = False) -> None:
        self._has_store = has_store
        self._stored: OrderedDict[str, EvictedPage] = OrderedDict()
        self._stored_bytes = 0
        self._most_bytes = most_bytes
        self._pages: OrderedDict[str, CachedPage] = OrderedDict()
        self._bytes = 0

    def get(self, name: str, version: int) -> CachedPage | None:
        page = self._pages.get(name)
        if page is None or page.record.version != version:
            return None
        self._pages.move_to_end(name)
        return page

    def stored(self, name: str, version: int) -> EvictedPage | None:
        """For one more read from the store."""
        page = self._stored.get(name)
        if page is None or page.record.version != version or page.reads >= _READS_MAX:
            return None
        page.reads += 1
        return page

    def keep(self, page: CachedPage) -> None:
        """Add a page, or count it again after it has gained an encoding or a cached response."""
        self._drop(page.key)
        self._pages[page.key] = page
        bodies = [*page.bodies.values(), *(each.body for each in (page.siblings or {}).values())]
        page.size_bytes = _OVERHEAD_BYTES + len(page.record.packed_extra) + sum(map(len, bodies))
        page.size_bytes += sum(_head_bytes(way, head) for way, (head, _) in page.answers.items())
        self._bytes += page.size_bytes
        while self._bytes > self._most_bytes and len(self._pages) > 1:
            oldest = next(iter(self._pages.values()))
            self._drop(oldest.key)
            if self._has_store and oldest.record.size <= PAGE_MAX:
                self._keep_heads(oldest)

    def _keep_heads(self, page: CachedPage) -> None:
        heads = {way: head for way, (head, body) in page.answers.items() if body is page.bodies[""]}
        if not heads:
            return
        size_bytes = len(page.record.packed_extra) + sum(starmap(_head_bytes, heads.items()))
        self._stored[page.key] = EvictedPage(page.record, heads, size_bytes)
        self._stored_bytes += size_bytes
        while self._stored_bytes > _HEADS_BYTES_MAX:
            self._drop(next(iter(self._stored)))

    def forget_answers(self) -> None:
        """What the site says of its headers has changed."""
        self._stored.clear()
        self._stored_bytes = 0
        for page in self._pages.values():
            page.answers.clear()
            page.siblings = None

    def _drop(self, name: str) -> None:
        page = self._pages.pop(name, None)
        if page is not None:
            self._bytes -= page.size_bytes
        if (stored := self._stored.pop(name, None)) is not None:
            self._stored_bytes -= stored.size_bytes


def _head_bytes(way: CacheKey, head: ResponseHead) -> int:
    """Return the memory that a cached head takes. Its key counts too, because the client chooses that."""
    return _HEAD_OVERHEAD_BYTES + sum(map(getsizeof, way)) + len(head.lines)
