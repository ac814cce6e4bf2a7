"""ListObjects and ListObjectsV2. A response normally takes one balancer request."""

import re
from functools import partial
from typing import Final

from dws.access.principal import Action
from dws.errors import OverBound
from dws.protocol.extras import TAGS
from dws.protocol.limits import NAME_MAX_BYTES
from dws.protocol.messages import Record
from dws.protocol.namespace import OBJECTS
from dws.sdk.inputs.guessed_types import page_type
from dws.sdk.paging import pages_of
from dws.tenancy.records.restrictions import Right
from dws.web.s3.auth.anonymous import listable_records
from dws.web.s3.context.request import S3Request
from dws.web.s3.context.responses import OWNER, respond_xml
from dws.web.s3.context.storage import Storage
from dws.web.s3.operations.listing_scan import ListingRange, in_key_order, in_name_order, name_of_entry, scan
from dws.web.s3.wire.arguments import key_encoder, limit_of, next_marker, parse_token, token_after
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.metadata import etag_of, stored_metadata
from dws.web.s3.wire.names import key_of, span_of
from dws.web.s3.wire.storage_classes import listed_class
from dws.web.s3.wire.xml import element, escaped, fields, timestamp

#: The header names that are also valid names of XML elements.
_ELEMENT_NAME: Final = re.compile(r"[a-z][a-z0-9._-]*")


async def list_objects(storage: Storage, request: S3Request) -> None:
    query, encode = request.query, key_encoder(request.query)
    if query.get("list-type", "1") not in ("1", "2"):
        raise S3Error("InvalidArgument", "list-type must be 1 or 2")
    if query.get("list-type") == "2":
        token, start = query.get("continuation-token"), query.get("start-after")
        entries, last = await list_page(storage, request, parse_token(token) if token else start or "")
        own = fields(
            KeyCount=len(entries),
            StartAfter=start and encode(start),
            ContinuationToken=token,
            NextContinuationToken=last and token_after(last),
        )
        owner = OWNER if query.get("fetch-owner") == "true" else ""
    else:
        marker = query.get("marker", "")
        entries, last = await list_page(storage, request, marker)
        own, owner = fields(Marker=encode(marker), NextMarker=last and next_marker(query, last)), OWNER
    bucket = request.bucket
    records = [it for it in entries if not isinstance(it, str)]
    objects = [object_xml(request, "Contents", encode(key_of(bucket, it.name)), it, owner) for it in records]
    folders = [folder_xml(encode(key_of(bucket, it))) for it in entries if isinstance(it, str)]
    respond_xml(request, "ListBucketResult", own, head_xml(request, last is not None), *objects, *folders)


def requested_range(request: S3Request, after: str) -> ListingRange:
    """Return the range of a listing that continues after the object key `after`. Raises S3Error."""
    query = request.query
    limit, delimiter = limit_of(query, "max-keys"), query.get("delimiter", "")
    if len(delimiter) > NAME_MAX_BYTES:
        raise S3Error("InvalidArgument", f"the delimiter is too long (limit: {NAME_MAX_BYTES:,} characters)")
    return ListingRange(*span_of(request.bucket, query.get("prefix", ""), after), delimiter, limit)


async def list_page(
    storage: Storage, request: S3Request, after: str
) -> tuple[list[Record | str], str | None]:
    """Return the pages and folders of one response and, if more results follow, its last key or folder."""
    bucket, wanted = request.bucket, requested_range(request, after)
    entries, more = await in_key_order(bucket, wanted, partial(_entries, storage, request))
    if not entries:
        await storage.require_bucket(bucket)
    return entries, key_of(bucket, name_of_entry(entries[-1])) if more else None


async def _entries(
    storage: Storage, request: S3Request, wanted: ListingRange
) -> tuple[list[Record | str], bool]:
    """Return the first pages and folders of a range in the order of their names, and True if more follow."""
    prefix, after, delimiter, limit, _ = wanted
    if not limit or len(prefix) > NAME_MAX_BYTES:
        return [], False
    if request.sender.is_anonymous or wanted.needs_scan:
        return await _scanned_entries(storage, request, wanted)
    try:
        # Releases are hidden, so that `aws s3 sync --delete` does not remove them.
        listing = await storage.client.listing(
            prefix, after=after, delimiter=delimiter, limit=limit, kinds=OBJECTS
        )
    except OverBound as error:
        raise S3Error("InvalidArgument", str(error)) from None
    return in_name_order(listing.records, listing.folders), listing.more


async def _scanned_entries(
    storage: Storage, request: S3Request, wanted: ListingRange
) -> tuple[list[Record | str], bool]:
    pager = pages_of(storage.client, wanted.prefix, OBJECTS, after=wanted.after)

    async def next_records() -> list[Record]:
        records = await pager.next_records()
        if request.sender.is_anonymous:
            return await listable_records(storage.link, request.permissions, records)
        return records

    return await scan(request.bucket, wanted, pager, next_records)


def head_xml(request: S3Request, is_truncated: bool) -> str:
    """Return the XML elements common to ListObjects, ListObjectsV2 and ListObjectVersions responses."""
    query, encode = request.query, key_encoder(request.query)
    return fields(
        Name=request.bucket,
        Prefix=encode(query.get("prefix", "")),
        Delimiter=encode(query.get("delimiter", "")) or None,
        MaxKeys=limit_of(query, "max-keys"),
        EncodingType=query.get("encoding-type") or None,
        IsTruncated=is_truncated,
    )


def object_xml(request: S3Request, tag: str, key: str, record: Record, details: str) -> str:
    if request.query.get("metadata") == "true":
        details += _metadata_xml(request, record)
    # Formatted by hand for speed: there can be a thousand entries, and only the key needs escaping.
    return (
        f"<{tag}><Key>{escaped(key)}</Key>"
        f'<LastModified>{timestamp(record.modified)}</LastModified><ETag>"{etag_of(record)}"</ETag>'
        f"<Size>{record.size}</Size><StorageClass>{listed_class(record)}</StorageClass>{details}</{tag}>"
    )


def _metadata_xml(request: S3Request, record: Record) -> str:
    """Return an object's headers and tags, which `mc find` asks for with MinIO's option `metadata`."""
    if not request.permissions.allows(Action.READ, request.bucket, key_of(request.bucket, record.name)):
        return ""
    headers = {
        name.title() if name.startswith("x-amz-") else name: value.encode("latin-1").decode(errors="replace")
        for name, value in (stored_metadata(record).pairs | {"content-type": page_type(record)}).items()
        if _ELEMENT_NAME.fullmatch(name)
    }
    # As in GetObject, the right to read a public object does not reveal its tags.
    shows_tags = not request.sender.is_anonymous and request.permissions.has_right(
        Right.GET_TAGS, record.name
    )
    tags = record.extra.get(TAGS) if shows_tags else None
    return element("UserMetadata", fields(**headers)) + fields(UserTags=tags)


def folder_xml(key: str) -> str:
    return element("CommonPrefixes", fields(Prefix=key))
