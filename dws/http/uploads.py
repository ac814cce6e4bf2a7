"""Uploads over HTTP: PUT and DELETE, taken by whichever process they arrive at.

What lives here: what such a request must look like, its conditions, and the answer
that each outcome gets. What must not: which server stores a page. For uploads every
process is an ordinary client of the cluster, so 201 and 204 mean what the return of
a put means. Small pages that come at one time share a batch (joining.py).

A body of at most a chunk is collected first: it can be sent again if a server dies,
and a slow client holds no thread. A longer one streams through a bounded pipe into
the thread that puts it. Nothing of a body is asked for before the head was found
right and its conditions hold, so a client that waits for 100 Continue sends none in vain.

If a client leaves before the answer, what it sent never undoes what
others stored or removed since (dws/balancer/batches.py).
"""

import asyncio
import logging
import time
from collections.abc import Callable
from typing import Any, Final, Self
from urllib.parse import quote

from blake3 import blake3
from msgspec import Struct

from dws.client.joining import SMALL_MAX_BYTES, WAITING_MAX, Joining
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
from dws.http.bodies import BodyBounds, BodyFailed, BodyPipe, BodyReader, too_large
from dws.http.client_threads import ClientThreads, Run, ThreadBounds
from dws.http.permission import HttpError, Permission
from dws.http.serving import lists_page, parse_http_date
from dws.limits import CHUNK_BYTES, CONTENT_TYPE_MAX, MIB, NAME_MAX_BYTES
from dws.messages import ABSENT, ANY, Record
from dws.names import is_content_type, name_fault
from dws.nodes.content_types import content_type
from dws.nodes.runner import Key
from dws.nodes.sources import SizedStream

_log = logging.getLogger(__name__)

_PUT_S: Final = 45.0
#: What is left for a page that is put again, alone, if its batch took all the time.
_LEAST_S: Final = 1.0
_PIPE_BYTES: Final = 2 * MIB
_RETRY_AFTER_S: Final = "2"

_STATUS: Final[dict[type[DwsError], int]] = {
    BadName: 400, BadRequest: 400, OverBound: 413, Full: 507, TryAgain: 503, TooFewServers: 503,
    Unavailable: 503, NeverStored: 503, Unreachable: 503, TimedOut: 503, OutcomeUnknown: 504,
    BehindCatalog: 503, NotAllowed: 503,
}  # fmt: skip
#: What can be said of a batch though it holds of some of its pages alone.
_OF_ONE: Final = (Full, NeverStored, OverBound)


class UploadBounds(ThreadBounds, frozen=True, kw_only=True):
    collected_bytes: int = 64 * MIB
    """Bytes of bodies that are collected in memory, over all requests."""

    body: BodyBounds = BodyBounds()


class _Head(Struct):
    """What a request says before its body."""

    name: str
    url: str
    length: int = -1
    content_type: str = ""
    if_match: str = ""
    if_none_match: str = ""
    if_unmodified_since: str = ""

    @property
    def is_conditional(self) -> bool:
        return bool(self.if_match or self.if_none_match or self.if_unmodified_since)


class _Put(Struct):
    """What is to become of a body."""

    head: _Head
    is_wanted: Callable[[], bool]
    """Whether its sender still waits for the answer."""
    condition: int = ANY
    is_new: bool | None = None
    """Whether there is no such page yet; None: not known."""


class _Small(Struct):
    """A put whose body is here."""

    put: _Put
    body: bytes
    until: float
    done: "asyncio.Future[_Done | None]"
    """None: it is to be put alone."""


class _Done(Struct):
    """A page is stored."""

    digest: str
    size: int
    copies: int
    is_new: bool


class Uploads:
    """balancer: where the cluster's balancer is for clients. name: of this process, for texts.
    key: as a node connects, if there are keys.
    permission: checks each request. changed: told the name of each page that was put or removed, or may
    have been, before the request is answered. place: where this process runs.

    Made and used in the event loop's thread; `close` joins the threads.
    """

    def __init__(
        self,
        balancer: str,
        name: str,
        bounds: UploadBounds | None = None,
        key: Key = None,
        permission: Permission | None = None,
        changed: Callable[[str], None] = lambda name: None,
        place: str = "",
    ) -> None:
        self._name = name
        self._permission = permission or Permission()
        self._changed = changed
        self._bounds = bounds or UploadBounds()
        self._threads = ClientThreads(balancer, name, self._bounds, key, place)
        self._joining: Joining[_Small] = Joining()
        self._batches: set[asyncio.Task[None]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._collected_bytes = 0
        self._bodies: set[BodyReader] = set()

    def ending(self) -> None:
        """Take no more, and wait for no body any longer: their senders are told to come again."""
        self._threads.end()
        for body in self._bodies:
            body.interrupt(BodyFailed(503, f"{self._name} is shutting down"))

    def close(self) -> None:
        """End what is under way and join the threads. A put that waits for its outcome is waited for."""
        self.ending()
        self._threads.close()

    async def handle(self, scope: Any, proto: Any, name: str = "") -> None:
        """Answer one PUT or DELETE. name: the page's, where it is not the request's path."""
        reader = BodyReader(proto, -1, self._bounds.body)
        challenges: tuple[tuple[str, str], ...] = ()
        self._bodies.add(reader)
        try:
            self._threads.check()
            self._permission.check_write(scope, name or scope.path)
            head = _read_head(scope, name or scope.path, self._bounds.body)
            reader.length = head.length
            left = asyncio.ensure_future(proto.client_disconnect())
            try:
                if scope.method == "DELETE":
                    await self._remove(head, lambda: not left.done(), proto)
                else:
                    await self._put(_Put(head, lambda: not left.done()), reader, proto)
            finally:
                left.cancel()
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

    # -- DELETE ----------------------------------------------------------------------------

    async def _remove(self, head: _Head, is_wanted: Callable[[], bool], proto: Any) -> None:
        try:
            async with self._threads.one() as run:
                removed = await run(self._remove_now, head, is_wanted)
        finally:
            self._changed(head.name)
        if not removed:
            raise HttpError(404, f"no such page: {head.name}")
        proto.response_empty(204, [("cache-control", "no-store")])

    def _remove_now(self, head: _Head, is_wanted: Callable[[], bool]) -> int:
        threads = self._threads
        condition = _condition(head, *threads.stat([head.name])) if head.is_conditional else ANY
        # A page that is not there is told from one that has changed: 404, not 412.
        conditions = {} if condition == ABSENT else {head.name: condition}
        try:
            result = threads.client().remove(
                [head.name], conditions=conditions, timeout_s=_PUT_S, is_wanted=is_wanted
            )
            return result.removed
        except Conflict:
            raise _changed(head.name) from None

    # -- PUT -------------------------------------------------------------------------------

    async def _put(self, put: _Put, reader: BodyReader, proto: Any) -> None:
        head = put.head
        if head.is_conditional:
            async with self._threads.one() as run:
                [record] = await run(self._threads.stat, [head.name])
            put.condition, put.is_new = _condition(head, record), record is None
        try:
            done = await self._put_body(put, reader)
        finally:
            self._changed(head.name)
        headers = [("cache-control", "no-store"), ("etag", f'"{done.digest}"')]
        headers.append(("content-location", head.url))
        if not done.is_new:
            proto.response_empty(204, headers)
            return
        headers += [("location", head.url), *_TEXT_HEADERS]
        text = f"stored {head.name}: {done.size:,} bytes on {done.copies} servers\n"
        proto.response_str(201, headers, text)

    async def _put_body(self, put: _Put, reader: BodyReader) -> _Done:
        with _Collected(self) as collected:
            parts = await reader.up_to(CHUNK_BYTES, collected.keep)
            if reader.received <= CHUNK_BYTES:
                return await self._put_small(put, b"".join(parts))
            async with self._threads.one() as run:
                return await self._put_stream(run, put, reader, parts)

    async def _put_stream(self, run: Run, put: _Put, reader: BodyReader, parts: list[bytes]) -> _Done:
        pipe = BodyPipe(asyncio.get_running_loop(), _PIPE_BYTES)
        feeding = asyncio.ensure_future(_feed(pipe, parts, reader))
        putting = run(self._put_pipe, put, pipe)
        try:
            # One that cannot be stored is told so at once, not after its last byte.
            await asyncio.wait((feeding, putting), return_when=asyncio.FIRST_COMPLETED)
            streamed: _Done = await putting
            return streamed
        finally:
            feeding.cancel()
            await asyncio.gather(feeding, return_exceptions=True)
            pipe.fail(BodyFailed(400, "the request was given up"))

    # -- small ones, together ------------------------------------------------------------------

    async def _put_small(self, put: _Put, body: bytes) -> _Done:
        loop = asyncio.get_running_loop()
        small = _Small(put, body, time.monotonic() + _PUT_S, loop.create_future())
        if put.condition == ANY and len(body) <= SMALL_MAX_BYTES:
            if len(self._joining) >= WAITING_MAX:
                raise self._threads.busy()
            self._joining.offer([put.head.name], len(body), small, loop.time())
            self._begin_batches()
            done = await small.done
            if done is not None:
                return done
        async with self._threads.one() as run:
            [alone] = await run(self._put_together, [small])
        stored: _Done = alone
        return stored

    def _begin_batches(self) -> None:
        loop, joining = asyncio.get_running_loop(), self._joining
        while batch := joining.take(loop.time()):
            task = loop.create_task(self._put_batch(batch))
            self._batches.add(task)
            task.add_done_callback(self._batches.discard)
        if self._timer is not None:
            self._timer.cancel()
        self._timer = loop.call_at(joining.wake_at(), self._begin_batches) if len(joining) else None

    async def _put_batch(self, batch: list[_Small]) -> None:
        """Tell each of them what became of it."""
        results: list[Any] = [None] * len(batch)
        try:
            async with self._threads.one() as run:
                results = await run(self._put_together, batch)
        except Exception as error:
            # One that was refused may have been so for a single page, or since its sender has left.
            if len(batch) == 1 or not isinstance(error, _OF_ONE):
                results = [error] * len(batch)
        self._joining.ended(len(batch), asyncio.get_running_loop().time())
        self._begin_batches()
        for small, result in zip(batch, results, strict=True):
            if small.done.done():
                continue  # nobody waits for it any more
            if isinstance(result, Exception):
                small.done.set_exception(result)
            else:
                small.done.set_result(result)

    # -- in a thread -------------------------------------------------------------------------

    def _put_together(self, batch: list[_Small]) -> list[_Done]:
        """All or none; no two are of one page."""
        bodies = {small.put.head.name: small.body for small in batch}
        copies, are_new = self._store([small.put for small in batch], bodies, batch[0].until)
        return [
            _Done(blake3(small.body).hexdigest(), len(small.body), copies, is_new)
            for small, is_new in zip(batch, are_new, strict=True)
        ]

    def _put_pipe(self, put: _Put, pipe: BodyPipe) -> _Done:
        source = SizedStream(pipe, put.head.length)
        copies, [is_new] = self._store([put], {put.head.name: source}, time.monotonic() + _PUT_S)
        return _Done(pipe.hash.hexdigest(), pipe.size, copies, is_new)

    def _store(self, puts: list[_Put], sources: dict[str, Any], until: float) -> tuple[int, list[bool]]:
        """Returns when the copies are durable: how many, and whether each name is new."""
        threads, names = self._threads, list(sources)
        if any(put.is_new is None for put in puts):
            are_new = [record is None for record in threads.stat(names)]
        else:
            are_new = [bool(put.is_new) for put in puts]
        now = time.time()
        try:
            result = threads.client().put(
                sources,
                conditions={put.head.name: put.condition for put in puts},
                content_types={put.head.name: put.head.content_type for put in puts},
                modified=dict.fromkeys(names, now),
                timeout_s=max(_LEAST_S, until - time.monotonic()),
                is_wanted=lambda: all(put.is_wanted() for put in puts),
            )
        except Conflict:
            raise _changed(names[0]) from None
        return result.copies, are_new


class _Collected:
    """What one request has of the memory for bodies that are collected: as much as came of its own, so
    that requests that promise much and send little take nothing from others."""

    def __init__(self, uploads: Uploads) -> None:
        self._uploads = uploads
        self._size_bytes = 0

    def keep(self, size_bytes: int) -> None:
        uploads = self._uploads
        if uploads._collected_bytes + size_bytes > uploads._bounds.collected_bytes:
            raise uploads._threads.busy()
        uploads._collected_bytes += size_bytes
        self._size_bytes += size_bytes

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self._uploads._collected_bytes -= self._size_bytes


async def _feed(pipe: BodyPipe, parts: list[bytes], reader: BodyReader) -> None:
    try:
        for part in parts:
            await pipe.feed(part)
        parts.clear()
        while chunk := await reader.next():
            await pipe.feed(chunk)
        pipe.end()
    except BodyFailed as error:
        pipe.fail(error)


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
    fault = name_fault(name)
    if fault is None and "\ufffd" in name:
        # What is no UTF-8 comes here as this character.
        fault = "is not valid UTF-8"
    if fault is not None:
        raise HttpError(400, f"page name {name[:80]!r}: {fault}")
    head = _Head(
        name,
        quote(scope.path),
        if_match=headers.get("if-match", ""),
        if_none_match=headers.get("if-none-match", ""),
        if_unmodified_since=headers.get("if-unmodified-since", ""),
    )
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
    if head.if_match:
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
