"""A metadata cache for repeatedly read S3 objects, which saves a request to the balancer for each read.

Entries are trusted only under a lease, during which the balancer delays writes until this cache is notified.
A lookup therefore never returns a version that was replaced before the lookup began. Because leases slow
writers down, none is taken while each object is read only once, as during a restore.
"""

import sys
from collections import OrderedDict
from typing import Final

from msgspec import Struct

from dws.http.content.conditional import http_date, page_type
from dws.limits import KIB, MIB
from dws.messages import Record
from dws.s3.metadata import etag_of, stored_metadata
from dws.s3.storage import Storage
from dws.sdk.transport.leader_rpc import LeaderCalls
from dws.sdk.transport.lease_keeper import LeaseKeeper, lease_clock
from dws.sdk.transport.lookup_batcher import LookupBatcher

_CACHE_MAX_BYTES: Final = 32 * MIB
#: Estimated memory of the Python objects of one entry, and of one header field, without their text.
_ENTRY_BYTES: Final = KIB
_FIELD_BYTES: Final = 200


class CachedObject(Struct, frozen=True):
    """A cached S3 object's metadata, and the headers of a response that contains the whole object."""

    record: Record
    fields: dict[str, str]

    @property
    def memory_bytes(self) -> int:
        """The estimated size of this cache entry, including its key, which repeats the page's name."""
        fields = sum(_FIELD_BYTES + len(name) + len(value) for name, value in self.fields.items())
        return _ENTRY_BYTES + 2 * sys.getsizeof(self.record.name) + len(self.record.packed_extra) + fields


class ObjectCache:
    """A cache of S3 object metadata, kept current by the balancer reporting changes before they apply."""

    def __init__(self, storage: Storage, calls: LeaderCalls, balancer: str) -> None:
        self._storage = storage
        self._entries: OrderedDict[tuple[str, str], CachedObject] = OrderedDict()
        self._cached_bytes = 0
        # No callbacks are needed: lookups update the lease keeper, which is consulted on every use.
        self._leases = LeaseKeeper(calls, balancer, lambda names: None)
        self._lookups = LookupBatcher(calls.loop, calls, balancer, self._leases, lambda *respond: None)

    async def find(self, bucket: str, key: str) -> CachedObject:
        """Return the current metadata of an object. Raises S3Error if it does not exist."""
        cached = self._entries.get((bucket, key))
        if cached is not None:
            leased = self._leases.find((cached.record.name,))
            if leased and leased[0] and leased[0][0] == cached.record.version:
                return cached
        record = await self._storage.require_object(bucket, key)
        if cached is not None and cached.record == record:
            if self._leases.until > lease_clock():
                self._lookups.locate(record.name, None)
            return cached
        if replaced := self._entries.pop((bucket, key), None):
            self._cached_bytes -= replaced.memory_bytes
        cached = self._entries[bucket, key] = CachedObject(record, _fields_of(record))
        self._cached_bytes += cached.memory_bytes
        while self._cached_bytes > _CACHE_MAX_BYTES:
            self._cached_bytes -= self._entries.popitem(last=False)[1].memory_bytes
        return cached

    def release(self) -> None:
        """Tell the balancer at shutdown that this cache is gone, so that writes stop waiting to invalidate
        it."""
        self._leases.release()


def _fields_of(record: Record) -> dict[str, str]:
    return stored_metadata(record).pairs | {
        "etag": f'"{etag_of(record)}"',
        "last-modified": http_date(record.modified // 1),
        "content-type": page_type(record),
        "content-length": str(record.size),
        "accept-ranges": "bytes",
    }
