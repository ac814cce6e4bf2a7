"""Sending a page, with content encoding, conditional requests and ranges (RFC 9110).

The bytes come from the nearest source: the page cache, the local store, or the best remote replica, with
failover to the next one.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from time import time
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from dws.client.download import Page
from dws.errors import DwsError, Unavailable
from dws.http.auth.access import is_private
from dws.http.auth.basic_auth import AuthFiles, auth_rule_for
from dws.http.content.conditional import (
    CONDITIONS,
    ConditionResult,
    Representation,
    RequestConditions,
    add_vary,
    as_precompressed,
    as_released,
    evaluate_conditions,
    fallback_headers,
    is_utf8,
    may_be_old,
    page_headers,
    page_type,
    private_headers,
    representation_of,
    with_charset,
)
from dws.http.content.encodings import accepted_encodings, compress, is_compressible
from dws.http.content.urls import SUFFIXES, candidates, page_name_error, uncompressed
from dws.http.sites.lookup import ReleasedFile
from dws.http.sites.rules import Rules
from dws.http.static.body_budget import Allocation, BodyBudget
from dws.http.static.local_store import LocalStore
from dws.http.static.page_cache import PAGE_MAX, CachedPage, CacheKey, PageCache, Precompressed, is_small
from dws.httpd.headers import Headers, ResponseHead
from dws.httpd.writer import send_stream
from dws.limits import CHUNK_BYTES, MIB
from dws.messages import Record, Stat, Stated
from dws.sdk.content_types import bare_type, content_type
from dws.sdk.transport.asyncio_runner import LoopRunner
from dws.sdk.transport.lookup_batcher import LookupBatcher
from dws.sdk.transport.page_fetcher import PageFetcher

_log = logging.getLogger("dws.http.delivery")

#: Concurrent streams of large pages from other servers; more get 503. Each buffers a few MiB.
_STREAMS_MAX: Final = 512
#: A body up to this size is fetched whole before responding, so that a failure can get an error status.
_SHORT_BYTES: Final = MIB
#: The maximum number of large pages whose metadata is cached.
_LARGE_MAX: Final = 4096
_REFUSALS: Final = {412: "precondition failed: the page has changed\n", 416: "range not satisfiable\n"}
#: Headers that describe the requested page, and are therefore omitted from error pages such as 404.html.
_VALIDATORS: Final = frozenset({"etag", "last-modified", "accept-ranges"})


class PageRequest(Struct, frozen=True):
    """A GET or HEAD request for a page, with the site rules and passwords that apply to it.

    Attributes:
        path: The URL path, without dot segments.
        root: The page name prefix of the requested site.
        status: The status to send on success, such as 404 when the page is a custom 404.html.
        is_exact: True if the URL names one specific version of the page.
        is_private: True if the response must not be shared with other clients.
        file: The page's URL name and cache keys, if it is in a site that uses `dws deploy`.
    """

    scope: Any
    proto: Any
    path: str
    root: str
    rules: Rules
    auth: AuthFiles
    began: float
    status: int = 200
    is_exact: bool = False
    is_private: bool = False
    file: ReleasedFile | None = None

    def name_of(self, page: Page | Record) -> str:
        """Return the page's name in URLs, which differs from its storage name for a deployed file."""
        return self.file.name if self.file else page.name


class SendResult(Struct, frozen=True):
    """The outcome of sending a page, for request statistics.

    `is_fetched` means that another server supplied the bytes and has counted the request. `is_first` means
    that the body starts at byte 0, so that a download in many ranges counts once for hot-page detection.
    """

    size_bytes: int
    is_fetched: bool = False
    is_first: bool = False


def cache_key(scope: Any, variant: str = "") -> CacheKey:
    return variant + scope.path, scope.headers.get("accept-encoding")


class Delivery:
    """A sender of page responses from memory, from the local disk store (if any) or from another server."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        runner: LoopRunner,
        lookups: LookupBatcher,
        local: LocalStore | None,
        broken_off: Callable[[], None],
    ) -> None:
        self.fetching = PageFetcher(loop, runner)
        self.memory = PageCache(has_store=local is not None)
        self._loop = loop
        self._lookups = lookups
        self._local = local
        self._broken_off = broken_off
        self._streams = 0
        self._budget = BodyBudget()
        self._loading: dict[tuple[str, int], asyncio.Task[tuple[CachedPage, bool]]] = {}
        self._large: dict[tuple[str, int], tuple[Record, bool]] = {}

    def at_once(self, scope: Any, proto: Any, name: str, version: int, variant: str = "") -> int:
        """Send the cached response to a plain GET of this page. Return the body size, or -1 on a miss."""
        if scope.method != "GET" or not CONDITIONS.isdisjoint(scope.headers):
            return -1
        answer = self.prepared(name, version, cache_key(scope, variant), scope.headers)
        if answer is None:
            return -1
        head, body = answer
        proto.response_prepared(head, body)
        return len(body)

    def prepared(
        self, name: str, version: int, way: CacheKey, fields: Mapping[str, str] | None = None
    ) -> tuple[ResponseHead, bytes] | None:
        """Return the cached head and body of a 200 response for this page version, or None."""
        if (held := self.memory.get(name, version)) is not None:
            answer = held.answers.get(way)
            if held.siblings and answer is not None and answer[1] is not held.bodies[""]:
                # Without the request's headers (`fields`), a possibly stale precompressed file is never used.
                return answer if self._are_siblings_current(held, fields) else None
            return answer
        stored = self.memory.stored(name, version)
        if stored is None or self._local is None or (head := stored.heads.get(way)) is None:
            return None
        body = self._local.read_again(stored)
        return None if body is None else (head, body)

    async def send(self, request: PageRequest, page: Page) -> SendResult:
        """Send a page. Raises Unavailable, with nothing sent, if it was replaced or no server supplies it."""
        file = request.file
        key = file.key if file else page.name
        record = await self._record(page, key)
        if file and file.name != page.name:
            # One blob may be files of several types.
            record = replace(record, content_type=content_type(file.name))
        if is_small(record) and self._can_hold(record, key):
            return await self._send_small(request, page, record, key)
        return await self._send_large(request, page, record, key)

    def _can_hold(self, record: Record, key: str) -> bool:
        """Return False if the memory budget for response bodies is used up, so the page must be streamed."""
        is_counted = self.memory.get(key, record.version) or (key, record.version) in self._loading
        return bool(is_counted) or self._budget.has_room(record.size)

    async def _record(self, page: Page, key: str) -> Record:
        name, version = page.name, page.version
        if held := self.memory.get(key, version):
            return held.record
        if known := self._large.get((key, version)):
            return known[0]
        if self._local is not None and (record := self._local.record(name, version)):
            return record
        stated = await self._lookups.ask(Stat([name]))
        stat = stated.pages[0] if isinstance(stated, Stated) and stated.pages else None
        if stat is None or stat.record.version != version:
            raise Unavailable(f"{name} was replaced while it was read")
        return stat.record

    async def _siblings(self, request: PageRequest, record: Record) -> dict[str, tuple[Page, Record]]:
        """Look up a page's precompressed files, such as `app.js.br`, and return them by encoding.

        Files that are older than the page, or that have different access rules, are ignored.
        """
        own, blobs = request.name_of(record), request.file.siblings if request.file else None
        beside = {each: own + end for each, end in SUFFIXES.items() if not page_name_error(own + end)}
        names = beside if blobs is None else blobs
        if not names:
            return {}
        located = await self._lookups.locate_together(list(names.values()))
        private = self._lookups.private or ()
        siblings = {}
        for (encoding, name), found in zip(names.items(), located.pages, strict=True):
            if found is None or not found[4]:
                continue
            both = (own, own + SUFFIXES[encoding])
            readers = {(is_private(it, private), auth_rule_for(it, request.auth)) for it in both}
            page = Page(name, *found)
            its = await self._record(page, name)
            is_current = bool(blobs) or its.version >= record.version or its.modified >= record.modified
            if len(readers) == 1 and is_current:
                siblings[encoding] = page, its
        return siblings

    async def _send_small(self, request: PageRequest, page: Page, record: Record, key: str) -> SendResult:
        held, is_fetched = await self._held(page, record, key)
        answer = _PageResponse(request, record, held.is_utf8)
        accept = request.scope.headers.get("accept-encoding")
        encoding, body, sibling = "", held.bodies[""], None
        if answer.encodings:
            siblings = {} if request.is_exact else await self._held_siblings(request, held)
            if encoding := next((each for each in answer.encodings if each in siblings), ""):
                sibling, body = siblings[encoding]
            elif encodings := held.encodings(accept):
                encoding = await self._encoded(held, encodings[0])
                body = held.bodies[encoding]
        shown = representation_of(record, held.is_utf8, encoding, len(body))
        verdict, headers = answer.head(as_precompressed(shown, sibling) if sibling else shown)
        if not answer.has_body(verdict):
            answer.send_empty(verdict, headers)
            return SendResult(0, is_fetched)
        # A view, because a slice would give every slow reader of a range its own copy.
        part = memoryview(body)[verdict.start : verdict.end]
        request.proto.response_bytes(answer.status_of(verdict), headers, part)
        if answer.is_plain:
            way = cache_key(request.scope, request.file.variant if request.file else "")
            is_new = way not in held.answers
            held.keep_answer(*way, headers, body)
            if is_new and self.memory.get(key, page.version) is held:
                self.memory.keep(held)
        return SendResult(len(part), is_fetched, is_first=not verdict.start)

    async def _held(self, page: Page, record: Record, key: str) -> tuple[CachedPage, bool]:
        """Load a page into the cache if needed. Return it, and True if this call fetched it remotely."""
        if held := self.memory.get(key, page.version):
            return held, False
        if self._local is not None and record.size <= PAGE_MAX and (body := self._local.read(record)):
            # This read is synchronous, so it needs no task.
            self.memory.keep(held := CachedPage(record, body, key))
            return held, False
        loading = self._loading.get(which := (key, page.version))
        is_first = loading is None
        if loading is None:
            load = self._load(page, record, key, Allocation(self._budget, record.size))
            loading = self._loading[which] = self._loop.create_task(load)
            loading.add_done_callback(lambda _: self._loading.pop(which, None))
        # A client that disconnects must not cancel the load for the other requests.
        loaded, is_fetched = await asyncio.shield(loading)
        return loaded, is_fetched and is_first

    async def _load(
        self, page: Page, record: Record, key: str, allocation: Allocation
    ) -> tuple[CachedPage, bool]:
        body = await self._local.body(record) if self._local is not None else None
        is_fetched = body is None
        if body is None:
            body = await self.fetching.whole(page)
        held = CachedPage(record, allocation.attach(body), key)
        self.memory.keep(held)
        return held, is_fetched

    async def _held_siblings(self, request: PageRequest, held: CachedPage) -> dict[str, Precompressed]:
        """Return a page's precompressed files, such as `app.js.br`, by encoding, and cache them.

        A page that has none is not checked again, so it costs no further lookup.
        """
        if held.siblings is not None and self._are_siblings_current(held, request.scope.headers):
            return held.siblings
        siblings = {
            encoding: Precompressed(record, (await self._held(page, record, page.name))[0].bodies[""])
            for encoding, (page, record) in (await self._siblings(request, held.record)).items()
            if record.size <= max(held.record.size, PAGE_MAX)
        }
        if siblings != held.siblings:
            held.siblings = siblings
            held.answers.clear()
            self.memory.keep(held)
        return siblings

    def _are_siblings_current(self, held: CachedPage, fields: Mapping[str, str] | None) -> bool:
        if not held.siblings:
            return True
        may_be_stale = fields is not None and may_be_old(fields, held.record.digest)
        return all(
            self._lookups.is_visible(record.name, record.version, may_be_stale=may_be_stale)
            for record, _ in held.siblings.values()
        )

    async def _encoded(self, held: CachedPage, encoding: str) -> str:
        """Compress a cached page, once. Return `encoding`, or "" if the result is not smaller."""
        if encoding not in held.bodies:
            async with held.encoding:
                if encoding not in held.bodies:
                    body = held.bodies[""]
                    encoded = await self._loop.run_in_executor(None, compress, body, encoding)
                    encoded = encoded if len(encoded) < len(body) else b""
                    held.bodies[encoding] = Allocation(self._budget, len(encoded)).attach(encoded)
                    self.memory.keep(held)
        return encoding if held.bodies[encoding] else ""

    async def _send_large(self, request: PageRequest, page: Page, record: Record, key: str) -> SendResult:
        is_text = await self._is_utf8(page, record, key)
        answer, shown = _PageResponse(request, record, is_text), representation_of(record, is_text)
        if answer.encodings and not request.is_exact:
            siblings = await self._siblings(request, record)
            if encoding := next((each for each in answer.encodings if each in siblings), ""):
                page, sibling = siblings[encoding]
                shown, record = (
                    as_precompressed(representation_of(record, is_text, encoding), sibling),
                    sibling,
                )
        verdict, headers = answer.head(shown)
        if not answer.has_body(verdict):
            answer.send_empty(verdict, headers)
            return SendResult(0)
        status, (_, start, end) = answer.status_of(verdict), verdict
        has_file = record.size > PAGE_MAX  # a sibling may be small
        if has_file and self._local is not None and (file := await self._local.file(record, start, end)):
            try:
                request.proto.response_file_range(status, headers, str(file), start, end)
            except FileNotFoundError:
                raise Unavailable(f"{page.name} was replaced while it was read") from None
            return SendResult(end - start, is_first=not start)
        if self._streams >= _STREAMS_MAX:
            raise Unavailable("this server is streaming too many large pages at once")
        self._streams += 1
        try:
            return await self._stream(request, page, status, headers, start, end)
        finally:
            self._streams -= 1

    async def _stream(
        self, request: PageRequest, page: Page, status: int, headers: Headers, start: int, end: int
    ) -> SendResult:
        """Send a byte range of a page while fetching it from another server."""
        reader = self.fetching.open(page, start, end)
        part = await reader.next()
        if end - start <= _SHORT_BYTES and self._budget.has_room(end - start):
            allocation, parts = Allocation(self._budget, end - start), [part]
            while part := await reader.next():
                parts.append(part)
            request.proto.response_bytes(status, headers, allocation.attach(b"".join(parts)))
            return SendResult(end - start, is_fetched=True, is_first=not start)
        try:
            await send_stream(request.proto, status, headers, part, reader.next)
        except DwsError as error:
            # The headers are already sent, so aborting the response is the only way to signal the error.
            _log.warning("aborted the response for %s: %s", ascii(page.name[:200]), error)
            self._broken_off()
        # It counts as a stream until the client has taken the last chunks, which stay in memory until then.
        await request.proto.connection.writer.drained()
        return SendResult(end - start, is_fetched=True, is_first=not start)

    async def _is_utf8(self, page: Page, record: Record, key: str) -> bool:
        """Return True if a large page is UTF-8 text, judging by its first chunk. Cached per page version."""
        which = (key, page.version)
        if which not in self._large:
            kind = page_type(record)
            head: bytes | memoryview = b""
            if with_charset(kind, True) != with_charset(kind, False):
                head = await self._first_chunk(page, record)
            if len(self._large) >= _LARGE_MAX:
                del self._large[next(iter(self._large))]
            self._large[which] = record, is_utf8(bytes(head), False, kind)
        return self._large[which][1]

    async def _first_chunk(self, page: Page, record: Record) -> "bytes | memoryview":
        if self._local is not None and (head := await self._local.head(record)):
            return head
        return await self.fetching.open(page, 0, min(page.size, CHUNK_BYTES)).next()


class _PageResponse:
    """A builder of the status and headers for one page request. `is_text` means that the page is UTF-8."""

    def __init__(self, request: PageRequest, record: Record, is_text: bool) -> None:
        get = request.scope.headers.get
        # Conditional headers apply to the requested page, not to an error page such as 404.html.
        self.asked = RequestConditions() if request.status != 200 else RequestConditions(
            get("range"), get("if-none-match"), get("if-modified-since"), get("if-match"),
            get("if-unmodified-since"), get("if-range"),
        )  # fmt: skip
        self._request = request
        name = request.name_of(record)
        self._method = request.scope.method
        # A substitute page, such as a rewrite target, can have unlimited paths, so it is not cached.
        is_named = request.status == 200 and name in candidates(request.root + request.path)
        self.is_plain = is_named and not request.is_private and self.asked == RequestConditions()
        """True if the response can be cached, because it is public, unconditional and not a rewrite."""
        kind, own = page_type(record), request.rules.headers(request.path)
        self._removed = request.rules.removed(request.path)
        if not is_named:
            of_page = request.rules.headers(name.removeprefix(request.root))
            own = fallback_headers(own, of_page, bare_type(kind) == "text/html")
            self._removed -= {"cache-control"}
        self._own = dict(own)
        if is_text:
            # UTF-8 text is not compressed data, even if a rule sets Content-Encoding for its whole folder.
            self._own.pop("content-encoding", None)
        is_encoded = "content-encoding" in self._own
        if is_encoded and kind == content_type(name):
            self._own.setdefault("content-type", content_type(uncompressed(name)))
        may_encode = not is_encoded and self.asked.range is None and is_compressible(kind)
        self.encodings = accepted_encodings(get("accept-encoding")) if may_encode else ()
        """The content encodings that this response may use, best first."""

    def head(self, shown: Representation) -> tuple[ConditionResult, Headers]:
        request = self._request
        is_released = request.file and request.file.is_in_release
        if is_released:
            shown = as_released(shown, self._own, self._removed)
        verdict = evaluate_conditions(shown, self.asked, self._method)
        if shown.modified is not None and shown.modified > (now := time()):
            # Last-Modified must not be later than Date (RFC 9110, 8.8.2.1).
            shown = replace(shown, modified=now)
        if request.is_exact:
            headers = page_headers(shown, verdict, immutable=True)
        else:
            headers = page_headers(shown, verdict, list(self._own.items()), self._removed)
        if is_released and bare_type(shown.content_type) == "text/html":
            # Otherwise a cache could serve new HTML without Set-Cookie to a browser whose cookie still
            # selects the old release's assets.
            headers = add_vary("cookie", headers)
        if request.file:
            headers += [("set-cookie", each) for each in request.file.cookies]
        if request.is_private:
            headers = private_headers(headers)
        if request.status != 200:
            headers = [each for each in headers if each[0] not in _VALIDATORS]
        return verdict, headers

    def status_of(self, verdict: ConditionResult) -> int:
        return self._request.status if verdict.status == 200 else verdict.status

    def has_body(self, verdict: ConditionResult) -> bool:
        return verdict.end > verdict.start and self._method == "GET"

    def send_empty(self, verdict: ConditionResult, headers: Headers) -> None:
        proto = self._request.proto
        if verdict.status in _REFUSALS and self._method == "GET":
            proto.response_str(verdict.status, headers, _REFUSALS[verdict.status])
        else:
            proto.response_empty(self.status_of(verdict), headers)
