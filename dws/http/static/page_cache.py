"""A size-limited in-memory cache of small pages and their serialized responses, by page version.

The cache does not know which version of a page is current; the caller must. On a web server, an evicted
page's response headers stay cached, because building them costs more than reading the page from disk.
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
#: The size limits for cached pages: of any type, and of text, which must be in memory to be compressed.
PAGE_MAX: Final = 256 * KIB
TEXT_MAX: Final = 8 * MIB
#: The memory that a cached page uses besides its content.
_OVERHEAD_BYTES: Final = 2 * KIB
#: The maximum cached responses per page. There is one for each combination of path and Accept-Encoding.
_ANSWERS_MAX: Final = 32
#: On a web server, the limit for the response heads of evicted pages. The oldest are dropped first.
_HEADS_BYTES_MAX: Final = 64 * MIB
_HEAD_OVERHEAD_BYTES: Final = KIB
#: After this many reads from disk, an evicted page is cached in memory again.
_READS_MAX: Final = 100

#: The key of a cached response: the URL path (after `ReleasedFile.variant`, if any) and Accept-Encoding.
CacheKey = tuple[str, str | None]


def is_small(record: Record) -> bool:
    """Return True if a page is small enough to be cached whole in memory."""
    if record.size <= PAGE_MAX:
        return True
    return record.size <= TEXT_MAX and is_compressible(page_type(record), record.size)


class Precompressed(NamedTuple):
    """A precompressed file, such as `app.js.gz`, that is sent in place of the original, `app.js`."""

    record: Record
    body: bytes


class CachedPage:
    """One version of a page in memory, with a verified checksum.

    key: The cache key. It is the page name, except for a file of a deployed site.
    answers: Serialized 200 responses, for repeated requests.
    bodies: The content by encoding ("" for uncompressed). Empty if compression did not make it smaller.
    siblings: The site's own precompressed files by encoding, or None if they were not looked up yet.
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
        """The lock held while the page is compressed, so that concurrent requests do not repeat the work."""
        self.size_bytes = 0

    def encodings(self, accept: str | None) -> tuple[str, ...]:
        """Return the content encodings in which this page may be sent to the client, best first."""
        record = self.record
        return accepted_encodings(accept) if is_compressible(page_type(record), record.size) else ()

    def keep_answer(self, path: str, accept: str | None, headers: Headers, body: bytes) -> None:
        """Cache a response. Call `PageCache.keep` afterwards, so that its size is counted."""
        if len(self.answers) >= _ANSWERS_MAX:
            self.answers.clear()
        # An invalid header has already been reported, when the response was sent.
        with suppress(ValueError):
            self.answers[path, accept] = response_head(200, tuple(headers), len(body)), body


class EvictedPage(Struct, gc=False):
    """The metadata and cached headers (for uncompressed responses) of a page whose body was evicted."""

    record: Record
    heads: dict[CacheKey, ResponseHead]
    size_bytes: int
    reads: int = 0
    get: Callable[[], bytes | None] | None = None


class PageCache:
    """An LRU cache of small pages, which keeps the most recently requested version of each."""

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
        """Return an evicted page's cached headers, or None if absent or the page is due to be reloaded."""
        page = self._stored.get(name)
        if page is None or page.record.version != version or page.reads >= _READS_MAX:
            return None
        page.reads += 1
        return page

    def keep(self, page: CachedPage) -> None:
        """Add a page to the cache, or update its size after it gained a compressed body or a response."""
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
        """Drop all cached responses, but not the page contents, because a site's `_headers` have changed."""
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
    """Return the memory size of cached response headers, including their key, whose size clients control."""
    return _HEAD_OVERHEAD_BYTES + sum(map(getsizeof, way)) + len(head.lines)
