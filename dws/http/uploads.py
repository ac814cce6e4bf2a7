"""Uploads over HTTP: PUT and DELETE, taken by whichever process they arrive at.

What lives here: what such a request must look like, its conditions, and the answer
that each outcome gets. What must not: which server stores a page. For uploads every
process is an ordinary client of the cluster, so 201 and 204 mean what the return of
a put means, and small pages that come at one time share a batch.

A body of at most a chunk is collected first, so that it can be sent again if a server
dies. A longer one is streamed, as fast as the cluster takes it. Nothing of a body is
asked for before the head was found right and its conditions hold, so a client that
waits for 100 Continue sends none in vain.

If a client leaves before the answer, what it sent never undoes what
others stored or removed since (dws/balancer/batches.py).
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final
from urllib.parse import quote

from blake3 import blake3
from msgspec import Struct

from dws.errors import (
    BadName,
    BadRequest,
    BehindCatalog,
    Conflict,
    DwsError,
    Full,
    NeverStored,
    NotAllowed,
    OutcomeUnknown,
    OverBound,
    TimedOut,
    TooFewServers,
    TryAgain,
    Unavailable,
    Unreachable,
)
from dws.http.bodies import BodyBounds, BodyFailed, BodyReader, too_large
from dws.http.permission import HttpError, Permission
from dws.http.room import Claim, Room
from dws.http.serving import etags_of, lists_page, parse_http_date
from dws.limits import CHUNK_BYTES, CONTENT_TYPE_MAX, MIB, NAME_MAX_BYTES
from dws.messages import ABSENT, ANY, Record
from dws.names import is_content_type, site_name_error
from dws.nodes.async_client import AsyncClient
from dws.nodes.content_types import content_type
from dws.nodes.sources import SizedStream

_log = logging.getLogger(__name__)

_PUT_S: Final = 45.0
#: For so long after a put has told whether its page was new, the next ones are expected to.
_TOLD_S: Final = 1.0
_RETRY_AFTER_S: Final = "2"

_STATUS: Final[dict[type[DwsError], int]] = {
    BadName: 400, BadRequest: 400, OverBound: 413, Full: 507, TryAgain: 503, TooFewServers: 503,
    Unavailable: 503, NeverStored: 503, Unreachable: 503, TimedOut: 503, OutcomeUnknown: 504,
    BehindCatalog: 503, NotAllowed: 503,
}  # fmt: skip


class UploadBounds(Struct, frozen=True, kw_only=True):
    """A request that is over one of them is told to come again."""

    calls: int = 1000
    """Requests that wait for the cluster. One whose sender has left counts until its call has ended."""

    streams: int = 16
    """Bodies of more than a chunk that are put at once."""

    wait_s: float = 5.0
    """How long another one waits for its turn, with its first chunk collected."""

    collected_bytes: int = 64 * MIB
    """Bytes of bodies that are collected in memory, over all requests."""

    body: BodyBounds = BodyBounds()


class _Head(Struct):
    """What a request says before its body."""

    name: str
    url: str
    length: int = -1
    content_type: str = ""
    if_match: str | None = None
    if_none_match: str | None = None
    if_unmodified_since: str = ""

    @property
    def is_conditional(self) -> bool:
        return self.if_match is not None or bool(self.if_none_match or self.if_unmodified_since)


class Uploads:
    """name: of this process, for texts. permission: checks each request. Belongs to the loop's thread."""

    def __init__(
        self,
        client: AsyncClient,
        name: str,
        bounds: UploadBounds | None = None,
        permission: Permission | None = None,
    ) -> None:
        self._client = client
        self._permission = permission or Permission()
        self._bounds = bounds or UploadBounds()
        self._busy_text = f"{name} has as many uploads under way as it takes: try again"
        self._ending_text = f"{name} is shutting down"
        self._calls = Room(self._bounds.calls, self._busy_text)
        self._collected_bytes = Room(self._bounds.collected_bytes, self._busy_text)
        self._streams = asyncio.Semaphore(self._bounds.streams)
        self._bodies: set[BodyReader] = set()
        self._is_ending = False
        self._told_until = 0.0

    def ending(self) -> None:
        """Take no more, and wait for no body any longer: their senders are told to come again."""
        self._is_ending = True
        for body in self._bodies:
            body.interrupt(BodyFailed(503, self._ending_text))

    async def handle(self, scope: Any, proto: Any, name: str = "") -> None:
        """Answer one PUT or DELETE. name: the page's, where it is not the request's path."""
        reader = BodyReader(proto, -1, self._bounds.body)
        challenges: tuple[tuple[str, str], ...] = ()
        self._bodies.add(reader)
        try:
            if self._is_ending:
                raise TryAgain(self._ending_text)
            self._permission.check_write(scope, name or scope.path)
            head = _read_head(scope, name or scope.path, self._bounds.body)
            reader.length = head.length
            try:
                if scope.method == "DELETE":
                    await self._remove(head, proto)
                else:
                    await self._put(head, reader, proto)
            except Conflict:
                raise _changed(head.name) from None
            return
        except BodyFailed as error:
            status, text = error.status, error.text
        except HttpError as error:
            status, text, challenges = error.status, error.text, error.challenges
        except DwsError as error:
            status, text = _STATUS.get(type(error), 500), str(error)
        except Exception:
            _log.exception("an upload failed in a way that nobody thought of")
            status, text = 500, "the server failed; its log says how"
        finally:
            self._bodies.discard(reader)
        if status != 408 and (reader.is_begun or "expect" not in scope.headers):
            await reader.drain()
        _say(proto, status, text, challenges)

    async def _visible(self, name: str) -> Record | None:
        with Claim(self._calls, 1):
            [stat] = await self._client.stat([name])
        return stat.record if stat is not None else None

    async def _condition(self, head: _Head) -> int:
        return _condition(head, await self._visible(head.name)) if head.is_conditional else ANY

    async def _remove(self, head: _Head, proto: Any) -> None:
        condition = await self._condition(head)
        missing = HttpError(404, f"no such page: {head.name}")
        if condition == ABSENT:
            # A page that is stored from now on has not been checked against the conditions.
            raise missing
        with Claim(self._calls, 1):
            result = await self._client.remove(
                [head.name], conditions={head.name: condition}, timeout_s=_PUT_S, is_wanted=proto.is_awaited
            )
        if not result.removed:
            raise missing
        proto.response_empty(204, [("cache-control", "no-store")])

    async def _put(self, head: _Head, reader: BodyReader, proto: Any) -> None:
        condition = await self._condition(head)
        hasher = blake3()
        # As much as has come: requests that promise much and send little take nothing from others.
        with Claim(self._collected_bytes) as collected:
            first = b"".join(await reader.up_to(CHUNK_BYTES, collected.add))
            hasher.update(first)
            if len(first) <= CHUNK_BYTES:
                copies, is_new = await self._store(head, first, condition, proto)
            else:
                async with self._turn_to_stream():
                    stream = SizedStream(_chunks(first, reader, hasher), head.length)
                    copies, is_new = await self._store(head, stream, condition, proto)
        headers = [("cache-control", "no-store"), ("etag", f'"{hasher.hexdigest()}"')]
        headers.append(("content-location", head.url))
        if not is_new:
            proto.response_empty(204, headers)
            return
        headers += [("location", head.url), *_TEXT_HEADERS]
        text = f"stored {head.name}: {reader.received:,} bytes on {copies} servers\n"
        proto.response_str(201, headers, text)

    async def _store(
        self, head: _Head, body: bytes | SizedStream, condition: int, proto: Any
    ) -> tuple[int, bool]:
        """Returns when the copies are durable: how many, and whether the page is new."""
        is_new = condition == ABSENT
        if condition == ANY and time.monotonic() >= self._told_until:
            # The balancer may be of an earlier release, which does not tell with the put. Or it is away,
            # and a question gives up sooner than a put.
            is_new = await self._visible(head.name) is None
        with Claim(self._calls, 1):
            result = await self._client.put(
                {head.name: body},
                conditions=None if condition == ANY else {head.name: condition},
                content_types={head.name: head.content_type},
                timeout_s=_PUT_S,
                is_wanted=proto.is_awaited,
            )
        if condition == ANY and result.new is not None:
            is_new, self._told_until = bool(result.new), time.monotonic() + _TOLD_S
        return result.copies, is_new

    @asynccontextmanager
    async def _turn_to_stream(self) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(self._bounds.wait_s):
                await self._streams.acquire()
        except TimeoutError:
            raise TryAgain(self._busy_text) from None
        try:
            yield
        finally:
            self._streams.release()


async def _chunks(first: bytes, reader: BodyReader, hasher: blake3) -> AsyncIterator[bytes]:
    """All of a body. hasher: has `first`, and is given the rest."""
    yield first
    while chunk := await reader.next():
        hasher.update(chunk)
        yield chunk


# -- requests and answers --------------------------------------------------------------------

_TEXT_HEADERS: Final = [("content-type", "text/plain; charset=utf-8"), ("x-content-type-options", "nosniff")]


def _say(proto: Any, status: int, text: str, more: tuple[tuple[str, str], ...] = ()) -> None:
    headers = [("cache-control", "no-store"), *_TEXT_HEADERS, *more]
    if status == 503:
        headers.append(("retry-after", _RETRY_AFTER_S))
    proto.response_str(status, headers, text + "\n")


def _changed(name: str) -> HttpError:
    return HttpError(412, f"{name} is not as the request's conditions want it; nothing was changed")


def _read_head(scope: Any, name: str, bounds: BodyBounds) -> _Head:
    """Raises HttpError if anything in it rules the request out."""
    headers = scope.headers
    if len(name.encode()) > NAME_MAX_BYTES:
        raise HttpError(414, f"a page's name has at most {NAME_MAX_BYTES:,} bytes")
    if name.endswith("/"):
        raise HttpError(400, f"{name!r} ends with a slash: name a page below it, such as {name}index.html")
    fault = site_name_error(name)
    if fault is None and "\ufffd" in name:
        # What is no UTF-8 comes here as this character.
        fault = "is not valid UTF-8"
    if fault is not None:
        raise HttpError(400, f"page name {name[:80]!r}: {fault}")
    head = _Head(
        name,
        quote(scope.path),
        if_match=headers.get("if-match"),
        if_none_match=headers.get("if-none-match"),
        if_unmodified_since=headers.get("if-unmodified-since", ""),
    )
    if head.if_none_match is not None and not etags_of(head.if_none_match):
        # It would allow every write, which its sender cannot have meant.
        raise HttpError(400, "If-None-Match is empty or malformed; send * or a quoted ETag")
    if scope.method != "DELETE":
        _read_put_head(head, headers, bounds)
    return head


def _read_put_head(head: _Head, headers: Any, bounds: BodyBounds) -> None:
    if "content-range" in headers:
        raise HttpError(400, "a part of a page cannot be put: leave Content-Range away and send all of it")
    encoding = headers.get("content-encoding", "identity").strip().lower()
    if encoding not in ("", "identity"):
        raise HttpError(415, f"pages are served as they were put, and not as {encoding}: send it decoded")
    length = headers.get("content-length")
    if length is None and "transfer-encoding" not in headers:
        raise HttpError(411, "say how long the page is, by Content-Length, or send it chunked")
    if length is not None:
        if not (length.isascii() and length.isdigit() and len(length) < 20):
            raise HttpError(400, "Content-Length is no number of bytes")
        head.length = int(length)
        if head.length > bounds.page_max_bytes:
            raise too_large(bounds.page_max_bytes)
    kind = headers.get("content-type", "").strip()
    if len(kind) > CONTENT_TYPE_MAX or not is_content_type(kind):
        raise HttpError(400, f"Content-Type: at most {CONTENT_TYPE_MAX} characters of printable ASCII")
    head.content_type = _page_type(kind) or content_type(head.name)


def _page_type(field: str) -> str:
    """What a request says of its page's type; empty if that is nothing."""
    kind = field.partition(";")[0].strip().lower()
    if kind == "multipart/form-data":
        text = "a form is no page: send the file itself as the body, as `curl -T FILE URL` does"
        raise HttpError(415, f"{kind}: {text}")
    # What curl says of any data that it is given, unasked.
    return "" if kind == "application/x-www-form-urlencoded" else field


def _condition(head: _Head, record: Record | None) -> int:
    """The condition that the cluster is to check when it decides: that what was seen here still holds.

    Raises HttpError if the request's conditions do not hold now. The order is RFC 9110's (13.2.2).
    """
    if head.if_match is not None:
        # Of strong tags alone: to compare weakly would let a write pass over another.
        if record is None or not lists_page(head.if_match, record.digest.hex(), weakly=False):
            raise _changed(head.name)
    elif head.if_unmodified_since:
        since = parse_http_date(head.if_unmodified_since)
        if since is not None and record is not None and int(record.modified) > since.timestamp():
            raise _changed(head.name)
    if head.if_none_match and record is not None:
        if lists_page(head.if_none_match, record.digest.hex(), weakly=True):
            raise _changed(head.name)
    return record.version if record is not None else ABSENT
