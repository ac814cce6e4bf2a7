"""S3 GetObject and HeadObject. Headers and body come from one version, current at a time during the request.

Bytes are sent as stored, never compressed, in constant memory. They come through the same batched lookups,
batched fetches and cache as the pages of a web site.
"""

import asyncio
import time
from typing import Final

from dws.cache import Cache
from dws.client.download import Replaced
from dws.client.lookup import LocatedPage, NotInSync
from dws.errors import TryAgain, Unreachable
from dws.http.content.conditional import ConditionResult, Headers, content_range, http_date
from dws.http.static.bodies import PAGE_MAX, Bodies, TooManyStreams
from dws.httpd.writer import send_stream
from dws.s3.conditions import evaluate_read
from dws.s3.errors import S3Error
from dws.s3.metadata import checksums_of, overrides_of
from dws.s3.names import name_of
from dws.s3.object_cache import CachedObject, ObjectCache
from dws.s3.request import S3Request
from dws.s3.storage import RETRY_PAUSE_S, RETRY_S, Storage
from dws.sdk.transport.asyncio_runner import LoopRunner
from dws.sdk.transport.lease_keeper import LeaseKeeper
from dws.sdk.transport.lookup_batcher import LookupBatcher
from dws.sdk.transport.page_fetcher import PageFetcher

#: A read starts again if the object is replaced between the metadata lookup and the data request.
_ATTEMPTS: Final = 16
_IN_304: Final = ("etag", "last-modified", "cache-control", "expires")


class ObjectReader:
    def __init__(
        self, storage: Storage, runner: LoopRunner, cache: Cache, lease: LeaseKeeper, lookups: LookupBatcher
    ) -> None:
        self._storage = storage
        self._objects = ObjectCache(cache, lease, lookups)
        self._bodies = Bodies(cache, lookups, PageFetcher(runner, cache))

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
        if (found := await self._objects.find(name)) is None:
            raise await self._storage.not_found(request.bucket, request.key)
        result = evaluate_read(request.headers, found.record)
        headers = _headers(request, found, result)
        if request.method == "HEAD" or result.start == result.end:
            request.respond(result.status, headers)
        else:
            await self._send(request, found.page, result, headers)

    async def _send(
        self, request: S3Request, page: LocatedPage, result: ConditionResult, headers: Headers
    ) -> None:
        status, start, end = result.status, result.start, result.end
        if page.size <= PAGE_MAX:
            body = self._bodies.cached(page, "") or (await self._bodies.load(page, ""))[0]
            request.respond(status, headers, body[start:end])
            return
        with self._bodies.streaming():
            reader = await self._bodies.open(page, start, end)
            # Read the first chunk before sending headers, while a failure can still get an error status.
            await send_stream(request, status, headers, await reader.next(), reader.next)
            # It counts as a stream until the client has taken the last chunks, which stay in memory.
            await request.exchange.connection.writer.drained()


def _headers(request: S3Request, cached: CachedObject, result: ConditionResult) -> Headers:
    status, start, end = result.status, result.start, result.end
    fields = dict(cached.fields)
    if cached.record.modified > (now := time.time()):
        # RFC 9110, 8.8.2.1: never later than Date. The writer's clock, or a file's time, can be ahead.
        fields["last-modified"] = http_date(now // 1)
    if status == 304:
        return [(name, value) for name, value in fields.items() if name in _IN_304]
    if request.query:
        fields |= overrides_of(request.query)
    if status == 206:
        fields["content-length"] = str(end - start)
        fields["content-range"] = content_range(result, cached.record.size)
    elif request.headers.get("x-amz-checksum-mode", "").upper() == "ENABLED":
        fields |= checksums_of(cached.record)
    return list(fields.items())
