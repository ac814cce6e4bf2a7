"""Cluster access for S3 operations: bucket and object lookups, writes and deletes.

A bucket exists while it has settings, a page, or a marker: a hidden page that records its creation. A marker
is cached for a second to save a lookup per upload, so an upload into a just-deleted bucket recreates it.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Final

from dws.errors import TryAgain, Unreachable
from dws.messages import ANY, Record
from dws.s3.conditions import DELETE_CONDITIONS, UNCONDITIONAL, WriteCondition, version_to_replace
from dws.s3.errors import S3Error
from dws.s3.metadata import ETAG, Metadata
from dws.s3.names import BUCKETS, name_of
from dws.s3.request import S3Request
from dws.sdk.async_client import AsyncClient
from dws.sdk.transfers import Source
from dws.sdk.transport.config_watch import ConfigWatch
from dws.tenancy.config import ClusterConfig

#: How long a read is retried, so that it outlasts a restart of the balancer, and the pause in between.
RETRY_S: Final = 10.0
RETRY_PAUSE_S: Final = 0.1
#: Timeout for a write that makes no progress. Clients wait 60 s, so they still receive the error.
_WRITE_S: Final = 45.0
_BUCKET_CACHE_TTL_S: Final = 1.0
_BUCKET_CACHE_MAX: Final = 4_096


class Storage:
    def __init__(self, client: AsyncClient, watch: ConfigWatch) -> None:
        self.client = client
        self._watch = watch
        self._marked_until: dict[str, float] = {}
        self._missing_until: dict[str, float] = {}

    async def current_config(self) -> ClusterConfig:
        """Return the cluster's current buckets, access keys and domains. Raises DwsError."""
        deadline = time.monotonic() + RETRY_S
        while True:
            try:
                return await self._watch.current()
            except (Unreachable, TryAgain):
                if time.monotonic() >= deadline:
                    raise
                await asyncio.sleep(RETRY_PAUSE_S)

    async def is_marked(self, bucket: str) -> bool:
        self._marked_until.pop(bucket, None)
        if await self.record(BUCKETS + bucket) is None:
            return False
        _cache_bucket(self._marked_until, bucket)
        return True

    async def has_pages(self, bucket: str) -> bool:
        return bool((await self.client.listing(f"/{bucket}/", limit=1)).records)

    async def has_bucket(self, bucket: str) -> bool:
        """Return True if the bucket exists. The result may be up to a second old."""
        if time.monotonic() < self._missing_until.get(bucket, 0.0):
            return False
        try:
            await self.require_bucket(bucket)
        except S3Error:
            _cache_bucket(self._missing_until, bucket)
            return False
        return True

    async def require_bucket(self, bucket: str, *, for_writing: bool = False) -> None:
        """Raise S3Error if the bucket does not exist."""
        if self._watch.config.bucket(bucket) is not None:
            return
        if time.monotonic() < self._marked_until.get(bucket, 0.0) or await self.is_marked(bucket):
            return
        if not await self.has_pages(bucket):
            raise no_such_bucket(bucket)
        # The marker page keeps the bucket in existence after its last object is deleted.
        if for_writing:
            await self.mark(bucket)

    async def mark(self, bucket: str) -> None:
        await self.client.put({BUCKETS + bucket: b""}, timeout_s=_WRITE_S)
        self._missing_until.pop(bucket, None)

    async def unmark(self, bucket: str) -> None:
        await self.client.remove([BUCKETS + bucket], timeout_s=_WRITE_S)
        self._marked_until.pop(bucket, None)

    async def record(self, name: str) -> Record | None:
        [stat] = await self.client.stat([name])
        return None if stat is None else stat.record

    async def require_object(self, bucket: str, key: str) -> Record:
        record = await self.record(name_of(bucket, key))
        if record is None:
            raise await self.not_found(bucket, key)
        return record

    async def not_found(self, bucket: str, key: str) -> S3Error:
        """Return the error for a missing object. Raises S3Error if the whole bucket is missing."""
        await self.require_bucket(bucket)
        return S3Error("NoSuchKey", f"the object {key[:80]!r} does not exist in the bucket {bucket!r}")

    async def folders(self, prefix: str) -> AsyncIterator[str]:
        """Yield the names of the folders directly under `prefix`, relative to it."""
        after, more = "", True
        while more:
            listing = await self.client.listing(prefix, after=after, delimiter="/")
            for folder in listing.folders:
                yield folder[len(prefix) : -1]
            after, more = listing.last, listing.more

    async def condition(self, request: S3Request, name: str) -> int:
        """Check an S3 write's If-* headers. Return the object version to require at commit (ANY: no check).
        """
        return await self.version_for(name, WriteCondition(*map(request.headers.get, DELETE_CONDITIONS)))

    async def version_for(self, name: str, condition: WriteCondition) -> int:
        """Raise S3Error if an S3 write's preconditions fail. Return the version that the object must still
        have when the write commits, or ANY if the write is unconditional."""
        return ANY if condition == UNCONDITIONAL else version_to_replace(await self.record(name), condition)

    # Writes abort if the client has disconnected, so an abandoned request cannot undo a later write.

    async def put(
        self, request: S3Request, name: str, source: Source, metadata: Metadata, *, condition: int = ANY,
        expires: int = 0, late_pairs: Callable[[], Mapping[str, str]] = dict,
    ) -> float:  # fmt: skip
        """Write a page and return its modification time. The callback `late_pairs` supplies metadata that is
        known only after the content has been read, such as its MD5."""
        now = time.time()

        async def is_skipped(pairs: dict[str, str]) -> bool:
            result = await self.client.put(
                {name: source}, conditions={name: condition}, content_types={name: metadata.content_type},
                extras={name: lambda: {**pairs, **late_pairs()}}, modified={name: now},
                expires={name: expires}, timeout_s=_WRITE_S, is_wanted=request.exchange.is_awaited,
            )  # fmt: skip
            return bool(result.skipped)

        if await is_skipped(metadata.pairs):
            # An identical page would keep its old time, and `aws s3 sync` would upload the file every time.
            await is_skipped(metadata.pairs | {"again": repr(now)})
        return now

    async def put_body(
        self, request: S3Request, name: str, metadata: Metadata, *, condition: int = ANY, expires: int = 0
    ) -> list[tuple[str, str]]:
        """Store the request body as the page `name`, and return the response headers."""
        body = request.body

        def sums(quote: str = "") -> dict[str, str]:
            return {ETAG: f"{quote}{body.md5.hex()}{quote}"} | dict([body.checksum] if body.checksum else [])

        source = await body.source()
        await self.put(request, name, source, metadata, condition=condition, expires=expires, late_pairs=sums)
        return list(sums('"').items())

    async def remove(self, request: S3Request, names: Sequence[str], conditions: Mapping[str, int]) -> None:
        is_wanted = request.exchange.is_awaited
        await self.client.remove(names, conditions=conditions, timeout_s=_WRITE_S, is_wanted=is_wanted)

    async def remove_below(self, prefix: str) -> None:
        after, more = "", True
        while more:
            listing = await self.client.listing(prefix, after=after)
            await self.client.remove([record.name for record in listing.records], timeout_s=_WRITE_S)
            after, more = listing.last, listing.more


def no_such_bucket(bucket: str) -> S3Error:
    return S3Error("NoSuchBucket", f"the bucket {bucket!r} does not exist")


def _cache_bucket(cache: dict[str, float], bucket: str) -> None:
    if len(cache) >= _BUCKET_CACHE_MAX:
        cache.clear()
    cache[bucket] = time.monotonic() + _BUCKET_CACHE_TTL_S
