"""S3 GetObject and HeadObject. Headers and body always come from one version.

Bytes are sent as stored, never compressed, in constant memory. They come through the same batched lookups,
batched fetches and cache as the pages of a web site.
"""

import asyncio
import time
from typing import Final

from dws.cache import Cache
from dws.client.download import LocatePages, Replaced, replaced
from dws.client.lookup import LocatedPage, NotInSync
from dws.errors import NotFound, TryAgain, Unreachable
from dws.http.content.conditional import ConditionResult, Headers, content_range, http_date
from dws.http.static.bodies import PAGE_MAX, Bodies, TooManyStreams
from dws.httpd.writer import send_stream
from dws.messages import NULL_VERSION, Record
from dws.s3.conditions import evaluate_read
from dws.s3.errors import S3Error
from dws.s3.metadata import checksums_of, overrides_of
from dws.s3.names import name_of
from dws.s3.object_cache import ObjectCache, fields_of
from dws.s3.request import S3Request
from dws.s3.storage import RETRY_PAUSE_S, RETRY_S, Storage
from dws.s3.version_ids import LATEST, VERSION_ID
from dws.sdk.transport.asyncio_runner import LoopRunner
from dws.sdk.transport.lease_keeper import LeaseKeeper
from dws.sdk.transport.lookup_batcher import LookupBatcher
from dws.sdk.transport.page_fetcher import PageFetcher, RangeReader

#: A read starts again if the object is replaced between the metadata lookup and the data request.
_ATTEMPTS: Final = 16
_IN_304: Final = ("etag", "last-modified", "cache-control", "expires", VERSION_ID)


class ObjectReader:
    def __init__(
        self, storage: Storage, runner: LoopRunner, cache: Cache, lease: LeaseKeeper, lookups: LookupBatcher
    ) -> None:
        self._storage = storage
        self._objects = ObjectCache(cache, lease, lookups, storage.client)
        self._runner = runner
        self._fetcher = PageFetcher(runner, cache)
        self._bodies = Bodies(cache, lookups, self._fetcher)

    async def get_object(self, request: S3Request) -> None:
        if request.query.get("partNumber", "1") != "1":
            raise S3Error("InvalidPartNumber", "partNumber must be 1; use a Range header for partial reads")
        name, deadline, overwrites = name_of(request.bucket, request.key), time.monotonic() + RETRY_S, 0
        while overwrites < _ATTEMPTS:
            try:
                return await self._read(request, name)
            except TooManyStreams as error:
                raise S3Error("SlowDown", str(error)) from None
            except (Replaced, NotInSync, Unreachable, TryAgain) as error:
                self._objects.forget(name)
                if request.exchange.is_answered or time.monotonic() >= deadline:
                    raise
                if isinstance(error, Replaced):
                    overwrites += 1
                else:
                    await asyncio.sleep(RETRY_PAUSE_S)
        raise S3Error("SlowDown", "the object was repeatedly overwritten during the read; retry later")

    async def _read(self, request: S3Request, name: str) -> None:
        settings, version = request.settings, request.version
        if version != LATEST and (settings.versioning or version != NULL_VERSION):
            return await self._read_version(request, version)
        if (found := await self._objects.find(name, is_versioned=bool(settings.versioning))) is None:
            if not settings.versioning:
                raise await self._storage.not_found(request.bucket, request.key)
            # This reports a delete marker, or else reads a version that was stored in the meantime.
            return await self._read_version(request, LATEST)
        result = evaluate_read(request.headers, found.record)
        headers = _headers(request, found.record, found.fields, result)
        if request.method == "HEAD" or result.start == result.end:
            request.respond(result.status, headers)
        else:
            await self._send(request, found.page, result, headers)

    async def _read_version(self, request: S3Request, version: int) -> None:
        """Send a version that may not be current. The balancer confirms each time that S3 still lists it."""
        record, revision = await self._storage.require_object(request.settings, request.key, version)
        result = evaluate_read(request.headers, record)
        headers = _headers(request, record, fields_of(record, revision), result)
        if request.method == "HEAD" or result.start == result.end:
            request.respond(result.status, headers)
            return
        deadline = time.monotonic() + RETRY_S
        try:
            [page] = await self._runner.result(
                LocatePages(self._runner.directory, deadline, [record.name], [record.version])
            )
            with self._bodies.streaming():
                reader = self._fetcher.open(page, result.start, result.end)
                await _stream(request, result.status, headers, reader)
        except NotFound:
            raise replaced(record.name) from None

    async def _send(
        self, request: S3Request, page: LocatedPage, result: ConditionResult, headers: Headers
    ) -> None:
        status, start, end = result.status, result.start, result.end
        if page.size <= PAGE_MAX:
            body = self._bodies.cached(page, "") or (await self._bodies.load(page, ""))[0]
            request.respond(status, headers, body[start:end])
            return
        with self._bodies.streaming():
            await _stream(request, status, headers, await self._bodies.open(page, start, end))


async def _stream(request: S3Request, status: int, headers: Headers, reader: RangeReader) -> None:
    # Read the first chunk before sending headers, while a failure can still get an error status.
    await send_stream(request, status, headers, await reader.next(), reader.next)
    # It counts as a stream until the client has taken the last chunks, which stay in memory.
    await request.exchange.connection.writer.drained()


def _headers(request: S3Request, record: Record, whole: dict[str, str], result: ConditionResult) -> Headers:
    """Return the response headers. `whole` are those of a response that contains the whole object."""
    status, start, end = result.status, result.start, result.end
    fields = dict(whole)
    if record.modified > (now := time.time()):
        # RFC 9110, 8.8.2.1: never later than Date. The writer's clock, or a file's time, can be ahead.
        fields["last-modified"] = http_date(now // 1)
    if status == 304:
        return [(name, value) for name, value in fields.items() if name in _IN_304]
    if request.query:
        fields |= overrides_of(request.query)
    if status == 206:
        fields["content-length"] = str(end - start)
        fields["content-range"] = content_range(result, record.size)
    elif request.headers.get("x-amz-checksum-mode", "").upper() == "ENABLED":
        fields |= checksums_of(record)
    return list(fields.items())
