"""S3 GetObject and HeadObject. Headers and body come from one version, current at a time during the request.

Bytes are sent as stored, never compressed, in constant memory. Reads of small objects are batched across
requests and cached by content hash, so the cache cannot become stale.
"""

import time
from collections import OrderedDict
from typing import Final

from blake3 import blake3

from dws.client.download import LocatePages, Page
from dws.errors import NotFound, OverBound
from dws.http.content.conditional import ConditionResult, Headers, http_date
from dws.httpd.writer import send_stream
from dws.limits import INLINE_MAX_BYTES, MIB
from dws.messages import Record
from dws.s3.conditions import evaluate_read
from dws.s3.errors import S3Error
from dws.s3.metadata import checksums_of, overrides_of
from dws.s3.object_cache import CachedObject, ObjectCache
from dws.s3.request import S3Request
from dws.sdk.async_client import AsyncClient
from dws.sdk.transport.asyncio_runner import LoopRunner
from dws.sdk.transport.page_fetcher import PageFetcher

#: A read starts again if the object is replaced between the metadata lookup and the data request.
_ATTEMPTS: Final = 16
#: Each stream holds a few MiB in flight. Further requests for large objects get SlowDown.
_STREAMS_MAX: Final = 256
_BODIES_MAX_BYTES: Final = 64 * MIB
_BODIES_MAX: Final = 65_536
_IN_304: Final = ("etag", "last-modified", "cache-control", "expires")


class ObjectReader:
    def __init__(self, client: AsyncClient, cached: ObjectCache, runner: LoopRunner) -> None:
        self._client = client
        self._cache = cached
        self._runner = runner
        self._fetching = PageFetcher(runner.loop, runner)
        self._streams = 0
        self._bodies: OrderedDict[bytes, bytes] = OrderedDict()
        self._bodies_bytes = 0

    async def get_object(self, request: S3Request) -> None:
        if request.query.get("partNumber", "1") != "1":
            raise S3Error("InvalidPartNumber", "partNumber must be 1; use a Range header for partial reads")
        for _ in range(_ATTEMPTS):
            cached = await self._cache.find(request.bucket, request.key)
            record = cached.record
            result = evaluate_read(request.headers, record)
            headers = _headers(request, cached, result)
            if request.method == "HEAD" or result.start == result.end:
                return request.respond(result.status, headers)
            if record.size > INLINE_MAX_BYTES:
                if page := await self._locate(record):
                    return await self._stream(request, page, result, headers)
            elif body := self._bodies.get(record.digest) or await self._fetch(record):
                return request.respond(result.status, headers, body[result.start : result.end])
        raise S3Error("SlowDown", "the object was repeatedly overwritten during the read; retry later")

    async def _fetch(self, record: Record) -> bytes | None:
        """Fetch and cache a small object's content. Return None if the object was replaced or removed."""
        try:
            body = await self._client.get(record.name)
        except (NotFound, OverBound):
            return None
        # The client verified the bytes, but does not report which version they belong to.
        digest = blake3(body).digest()
        if len(body) <= INLINE_MAX_BYTES and digest not in self._bodies:
            self._bodies[digest] = body
            self._bodies_bytes += len(body)
            while self._bodies_bytes > _BODIES_MAX_BYTES or len(self._bodies) > _BODIES_MAX:
                self._bodies_bytes -= len(self._bodies.popitem(last=False)[1])
        return body if digest == record.digest else None

    async def _locate(self, record: Record) -> Page | None:
        """Locate a large object's replicas. Return None if the object was replaced or removed."""
        deadline = time.monotonic() + self._client.timeout_s
        try:
            [page] = await self._runner.result(LocatePages(self._runner.directory, deadline, [record.name]))
        except NotFound:
            return None
        return page if page.digest == record.digest else None

    async def _stream(
        self, request: S3Request, page: Page, result: ConditionResult, headers: Headers
    ) -> None:
        if self._streams >= _STREAMS_MAX:
            raise S3Error("SlowDown", f"too many concurrent large downloads (limit: {_STREAMS_MAX})")
        self._streams += 1
        try:
            reader = self._fetching.open(page, result.start, result.end)
            # Read the first chunk before sending headers, while a failure can still get an error status.
            chunk = await reader.next()
            await send_stream(request, result.status, headers, chunk, reader.next)
            # It counts as a stream until the client has taken the last chunks, which stay in memory.
            await request.exchange.connection.writer.drained()
        finally:
            self._streams -= 1


def _headers(request: S3Request, cached: CachedObject, result: ConditionResult) -> Headers:
    status, start, end = result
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
        fields["content-range"] = f"bytes {start}-{end - 1}/{cached.record.size}"
    elif request.headers.get("x-amz-checksum-mode", "").upper() == "ENABLED":
        fields |= checksums_of(cached.record)
    return list(fields.items())
