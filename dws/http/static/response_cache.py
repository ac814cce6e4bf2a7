"""A cache of responses to GET requests, looked up by raw request bytes without parsing or access checks.

A request is split into its request line and its header block. Many clients send the same line, and each
client repeats the same block. If both parts have passed the parser and the site's checks before, so does
their combination.

Entries are valid under a lease, during which the balancer reports page changes (see `forget`). After it
expires, one request takes the uncached path, which renews the lease and refreshes the site's rules.
"""

from collections.abc import Callable, Iterable
from typing import Final

from msgspec import Struct

from dws.http.content.conditional import CONDITIONS
from dws.http.content.release_affinity import Visitor, visitor_of
from dws.httpd.access_log import AccessLog
from dws.httpd.exchange import Exchange
from dws.httpd.headers import HeaderFields, ResponseHead
from dws.limits import KIB, MIB

#: Limits for cached request lines and header blocks. At a limit, all entries of that kind are dropped.
LINES_MAX_BYTES: Final = 48 * MIB
BLOCKS_MAX_BYTES: Final = 8 * MIB
_OVERHEAD_BYTES: Final = KIB
_FIELD_OVERHEAD_BYTES: Final = 200

#: Returns a cached response and counts the request, or returns None if the full handler is needed.
Responder = Callable[[], tuple[ResponseHead, bytes] | None]


class _CachedResponse(Struct, gc=False):
    answering: Responder
    status: int
    path: str
    query: str


class _Audience(Struct, eq=False):
    """The cached responses for clients that have the same Host, Accept-Encoding and site release cookies."""

    replays: dict[bytes, _CachedResponse] = {}
    until: float = 0.0


class _LoggedRequest(Struct, gc=False):
    """The request fields that the access log needs, for a request that was served without being parsed."""

    path: str
    query_string: str
    headers: HeaderFields
    method: str = "GET"
    http_version: str = "1.1"


class ResponseCache:
    """A cache of HTTP responses by raw request bytes. `now` is the clock by which entries expire."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._audiences: dict[tuple[str, str | None, Visitor | None], _Audience] = {}
        self._has_releases = False
        self._blocks: dict[bytes, tuple[_Audience, HeaderFields]] = {}
        self._lines_of: dict[str, list[tuple[_Audience, bytes]]] = {}
        self._lines_bytes = self._blocks_bytes = 0

    def find(self, data: bytes, peer: str, log: AccessLog | None) -> tuple[ResponseHead, bytes] | None:
        """Return the cached response if `data` is exactly one complete, cached request, otherwise None."""
        line, _, block = data.partition(b"\n")
        known = self._blocks.get(block)
        if known is None:
            return None
        audience, fields = known
        replay = audience.replays.get(line)
        if replay is None or self._now() >= audience.until:
            return None
        answer = replay.answering()
        if log is not None and answer is not None:
            log.record(_LoggedRequest(replay.path, replay.query, fields), peer, replay.status, len(answer[1]))
        return answer

    def answer(self, request: Exchange) -> bool:
        """Send a cached response to a parsed request with unseen headers. Return False on a cache miss."""
        line, _, block = request.wire.partition(b"\n")
        fields = request.headers
        audience = self._audiences.get(self._audience_of(fields))
        if audience is None or (replay := audience.replays.get(line)) is None or block in self._blocks:
            return False
        if self._now() >= audience.until or not CONDITIONS.isdisjoint(fields):
            return False
        if (answer := replay.answering()) is None:
            return False
        request.response_prepared(*answer, replay.status)
        self._keep_block(block, audience, fields)
        return True

    def keep(self, request: Exchange, name: str, status: int, answering: Responder, until: float) -> None:
        """Cache the response to a request for page `name` that passed all checks. It expires at `until`."""
        fields = request.headers
        if not request.wire or not CONDITIONS.isdisjoint(fields):
            return
        if self._lines_bytes >= LINES_MAX_BYTES:
            self.clear()
        line, _, block = request.wire.partition(b"\n")
        audience = self._audiences.get(key := self._audience_of(fields))
        if audience is None:
            audience = self._audiences[key] = _Audience()
            self._lines_bytes += len(block)
        if line not in audience.replays:
            self._lines_of.setdefault(name, []).append((audience, line))
            self._lines_bytes += _OVERHEAD_BYTES + 8 * len(line) + len(key[1] or "")
        audience.replays[line] = _CachedResponse(answering, status, request.path, request.query_string)
        audience.until = until
        if block not in self._blocks:
            self._keep_block(block, audience, fields)

    def expect_releases(self) -> None:
        """Make release cookies part of the cache key. Call this before caching a deployed site's response."""
        # Until then, requests avoid the cost of parsing these cookies.
        if not self._has_releases:
            self._has_releases = True
            self.clear()

    def _audience_of(self, fields: HeaderFields) -> tuple[str, str | None, Visitor | None]:
        visitor = visitor_of(fields) if self._has_releases else None
        return fields.get("host", ""), fields.get("accept-encoding"), visitor

    def _keep_block(self, block: bytes, audience: _Audience, fields: HeaderFields) -> None:
        if self._blocks_bytes >= BLOCKS_MAX_BYTES:
            self._blocks.clear()
            self._blocks_bytes = 0
        self._blocks[block] = audience, fields
        self._blocks_bytes += _OVERHEAD_BYTES + 2 * len(block) + _FIELD_OVERHEAD_BYTES * block.count(b"\n")

    def forget(self, names: Iterable[str]) -> None:
        """Drop the cached responses for these pages, because they are being replaced or deleted."""
        for name in names:
            for audience, line in self._lines_of.pop(name, ()):
                del audience.replays[line]

    def clear(self) -> None:
        """Drop all cached responses, because any URL may now map to a different page."""
        self._audiences.clear()
        self._blocks.clear()
        self._lines_of.clear()
        self._lines_bytes = self._blocks_bytes = 0
