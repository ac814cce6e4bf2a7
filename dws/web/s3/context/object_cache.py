"""The current version and metadata of S3 objects, cached so that a repeated read needs no lookup.

Entries are trusted only under a lease, during which the balancer delays writes until this process is
notified. `find` therefore never returns a version that was replaced before the call began. Because leases
slow writers down, none is taken while each object is read only once, as during a restore. A change
of a version's lock or tags ends its entry like any other write. Requests for a version id do not come here.
"""

import time
from sys import getsizeof
from typing import Final

from msgspec import Struct

from dws.client.download import replaced
from dws.client.lookup import LocatedPage, Lookup
from dws.primitives.cache import Section
from dws.protocol.limits import KIB
from dws.protocol.messages import Record, Revision
from dws.sdk.inputs.guessed_types import page_type
from dws.tenancy.lifecycle import Candidate, age_start, expiry_of
from dws.tenancy.records import Bucket, LifecycleRule
from dws.web.base.content.conditional import http_date
from dws.web.base.link import ClusterLink
from dws.web.s3.context.locks import lock_headers
from dws.web.s3.context.storage import listed_version
from dws.web.s3.wire.expiration import expiration_header
from dws.web.s3.wire.metadata import etag_of, stored_metadata
from dws.web.s3.wire.storage_classes import restore_headers
from dws.web.s3.wire.tags import TAG_COUNT, stored_tags
from dws.web.s3.wire.version_ids import VERSION_ID, id_of

#: Estimated memory of the Python objects of one entry, and of one header field, without their text.
_ENTRY_BYTES: Final = KIB
_FIELD_BYTES: Final = 200


class CachedObject(Struct, frozen=True, gc=False):
    """A version of an S3 object, and the headers of a response that contains the whole object."""

    page: LocatedPage
    record: Record
    fields: dict[str, str]
    lookup: Lookup
    rules: tuple[LifecycleRule, ...] = ()
    """The bucket's lifecycle rules at the time when `fields` were made."""


class ObjectCache:
    def __init__(self, link: ClusterLink) -> None:
        self._link = link
        self._objects: Section[str, CachedObject] = Section(link.cache)

    async def find(self, name: str, bucket: Bucket) -> CachedObject | None:
        """Return the current version of the object with this page name, or None. Raises DwsError."""
        cached, is_versioned, rules = self._objects.get(name), bool(bucket.versioning), bucket.lifecycle
        if cached is not None and (VERSION_ID in cached.fields) == is_versioned:
            if cached.rules == rules and self._link.lease.covers((cached.lookup,)):
                return cached
        lookup = await self._link.lookups.locate(name, needs_live_copy=False)
        if (page := lookup.pages.get(name)) is None:
            return None
        record = page.record
        # Expiry counts from the upload time in the revision. The record may have the file's own date.
        needs_revision = is_versioned or (rules and expiry_of(rules, Candidate.of(record), time.time()))
        revision, former_id = await self._revision(page) if needs_revision else (None, "")
        fields = fields_of(record, revision, bucket, former_id)
        size_bytes = _ENTRY_BYTES + 2 * (getsizeof(name) + len(record.packed_extra))
        size_bytes += _FIELD_BYTES * len(fields)
        cached = CachedObject(page, record, fields, lookup, rules)
        if page.holders:
            self._objects.put(name, cached, size_bytes)
        return cached

    async def _revision(self, page: LocatedPage) -> tuple[Revision, str]:
        found = await listed_version(self._link, self._link.client, page.name, page.version)
        if found is None:
            raise replaced(page.name)
        return found.revision, found.former_id

    def forget(self, name: str) -> None:
        """Drop an object's entry, because the version that it describes could not be read."""
        self._objects.drop(name)


def fields_of(
    record: Record, revision: Revision | None, bucket: Bucket | None = None, former_id: str = ""
) -> dict[str, str]:
    """Return the headers of a response with a whole object. Versioning and expiry need `revision`."""
    fields = stored_metadata(record).pairs | {
        "etag": f'"{etag_of(record)}"',
        "last-modified": http_date(record.modified // 1),
        "content-type": page_type(record),
        "content-length": str(record.size),
        "accept-ranges": "bytes",
        "x-content-type-options": "nosniff",
        **restore_headers(record),
    }
    if tags := stored_tags(record):
        fields[TAG_COUNT] = str(len(tags))
    if revision and revision.is_current and bucket:
        fields |= expiration_header(bucket.lifecycle, Candidate.of(record), age_start(revision, time.time()))
    if revision and (bucket is None or bucket.versioning):
        fields |= {VERSION_ID: id_of(revision, former_id)} | lock_headers(revision.lock)
    return fields
