"""What is known of objects that are read again and again: under a lease they cost no question.

What `find` gives was visible after the call began. Writers wait for the holder of a lease, so none is taken
while each object is read only once, as by a restore.
"""

import sys
from collections import OrderedDict
from typing import Final

from msgspec import Struct

from dws.http.serving import http_date, page_type
from dws.limits import KIB, MIB
from dws.messages import Record
from dws.nodes.holding import Holding, lease_clock
from dws.nodes.leader_calls import LeaderCalls
from dws.nodes.lookups import Lookups
from dws.s3.metadata import etag_of, stored_metadata
from dws.s3.storage import Storage

_KNOWN_MAX_BYTES: Final = 32 * MIB
#: Estimated memory of the Python objects of one entry, and of one header field, without their text.
_ENTRY_BYTES: Final = KIB
_FIELD_BYTES: Final = 200


class Known(Struct, frozen=True):
    """fields: of an answer with all of it."""

    record: Record
    fields: dict[str, str]

    @property
    def memory_bytes(self) -> int:
        """The estimated size of this cache entry, including its key, which repeats the page's name."""
        fields = sum(_FIELD_BYTES + len(name) + len(value) for name, value in self.fields.items())
        return _ENTRY_BYTES + 2 * sys.getsizeof(self.record.name) + len(self.record.packed_extra) + fields


class KnownObjects:
    """balancer: its clients' endpoint."""

    def __init__(self, storage: Storage, calls: LeaderCalls, balancer: str) -> None:
        self._storage = storage
        self._known: OrderedDict[tuple[str, str], Known] = OrderedDict()
        self._known_bytes = 0
        # Neither has to tell anything: the lease learns from the lookups, and is asked at each use.
        self._holding = Holding(calls, balancer, lambda names: None)
        self._lookups = Lookups(calls.loop, calls, balancer, self._holding, lambda *answer: None)

    async def find(self, bucket: str, key: str) -> Known:
        """Raises S3Error if there is no such object."""
        known = self._known.get((bucket, key))
        if known is not None:
            leased = self._holding.find((known.record.name,))
            if leased and leased[0] and leased[0][0] == known.record.version:
                return known
        record = await self._storage.require_object(bucket, key)
        if known is not None and known.record == record:
            if self._holding.until > lease_clock():
                self._lookups.locate(record.name, None)
            return known
        if replaced := self._known.pop((bucket, key), None):
            self._known_bytes -= replaced.memory_bytes
        known = self._known[bucket, key] = Known(record, _fields_of(record))
        self._known_bytes += known.memory_bytes
        while self._known_bytes > _KNOWN_MAX_BYTES:
            self._known_bytes -= self._known.popitem(last=False)[1].memory_bytes
        return known

    def release(self) -> None:
        """For good, so that no writer waits for a process that has ended."""
        self._holding.release()


def _fields_of(record: Record) -> dict[str, str]:
    return stored_metadata(record).pairs | {
        "etag": f'"{etag_of(record)}"',
        "last-modified": http_date(record.modified // 1),
        "content-type": page_type(record),
        "content-length": str(record.size),
        "accept-ranges": "bytes",
    }
