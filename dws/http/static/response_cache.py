"""A cache of responses to GET requests, looked up by raw request bytes without parsing or access checks.

A request is split into its request line and its header block. Many clients send the same line, and each
client repeats the same block. If both parts have passed the parser and the site's checks before, so does
their combination.

No response is served after the lease under which it was last checked, or after `forget` for its page. Once
per lease, a request takes the uncached path, which renews the lease and refreshes the site's rules.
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

#: Gives an answer, and counts the visit. None: the request has to go the long way.
Responder = Callable[[], tuple[ResponseHead, bytes] | None]


class _CachedResponse(Struct, gc=False):
    answering: Responder
    status: int
    path: str
    query: str


class _Audience(Struct, eq=False):
    """Visitors who get the same answers: those with one Host, one Accept-Encoding and the same releases."""

    replays: dict[bytes, _CachedResponse] = {}
    until: float = 0.0


class _LoggedRequest(Struct, gc=False):
    """What an access log reads of a request."""

    path: str
    query_string: str
    headers: HeaderFields
    method: str = "GET"
    http_version: str = "1.1"


class ResponseCache:
    """now: the lease's clock."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._audiences: dict[tuple[str, str | None, Visitor | None], _Audience] = {}
        self._has_releases = False
        self._blocks: dict[bytes, tuple[_Audience, HeaderFields]] = {}
        self._lines_of: dict[str, list[tuple[_Audience, bytes]]] = {}
        self._lines_bytes = self._blocks_bytes = 0

    def find(self, data: bytes, peer: str, log: AccessLog | None) -> tuple[ResponseHead, bytes] | None:
        """The answer, if these bytes are one whole request that has one here."""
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
        """The same for one that was parsed, since its block is new. Whether it was answered."""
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
        """It has passed all checks, and leads to this page. until: the end of the lease."""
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
        """Before an answer from a release is kept. Until then no request pays for telling visitors apart."""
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
        """These pages change."""
        for name in names:
            for audience, line in self._lines_of.pop(name, ()):
                del audience.replays[line]

    def clear(self) -> None:
        """Any path may lead elsewhere from now on."""
        self._audiences.clear()
        self._blocks.clear()
        self._lines_of.clear()
        self._lines_bytes = self._blocks_bytes = 0
