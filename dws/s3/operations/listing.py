"""ListObjects and ListObjectsV2. A response normally takes one balancer request."""

from typing import NamedTuple

from dws.errors import OverBound
from dws.protocol.limits import NAME_MAX_BYTES
from dws.protocol.messages import Listing, Record
from dws.protocol.namespace import OBJECTS
from dws.s3.context.request import S3Request
from dws.s3.context.responses import OWNER, respond_xml
from dws.s3.context.storage import Storage
from dws.s3.wire.arguments import key_encoder, limit_of, parse_token, token_after
from dws.s3.wire.errors import S3Error
from dws.s3.wire.metadata import etag_of
from dws.s3.wire.names import key_of, span_of
from dws.s3.wire.storage_classes import listed_class
from dws.s3.wire.xml import element, escaped, fields, timestamp


class ListingRange(NamedTuple):
    """What a listing request selects. `prefix` and `after` are page names."""

    prefix: str
    after: str
    delimiter: str
    limit: int


async def list_objects(storage: Storage, request: S3Request) -> None:
    query, encode = request.query, key_encoder(request.query)
    if query.get("list-type", "1") not in ("1", "2"):
        raise S3Error("InvalidArgument", "list-type must be 1 or 2")
    if query.get("list-type") == "2":
        token, start = query.get("continuation-token"), query.get("start-after")
        listing, last = await list_page(storage, request, parse_token(token) if token else start or "")
        own = fields(
            KeyCount=len(listing.records) + len(listing.folders),
            StartAfter=start and encode(start),
            ContinuationToken=token,
            NextContinuationToken=last and token_after(last),
        )
        owner = OWNER if query.get("fetch-owner") == "true" else ""
    else:
        marker = query.get("marker", "")
        listing, last = await list_page(storage, request, marker)
        own, owner = fields(Marker=encode(marker), NextMarker=last and encode(last)), OWNER
    bucket = request.bucket
    objects = [object_xml("Contents", encode(key_of(bucket, it.name)), it, owner) for it in listing.records]
    folders = [folder_xml(encode(key_of(bucket, folder))) for folder in listing.folders]
    respond_xml(request, "ListBucketResult", own, head_xml(request, listing.more), *objects, *folders)


def requested_range(request: S3Request, after: str) -> ListingRange:
    """Return the range of a listing that continues after the object key `after`. Raises S3Error."""
    query = request.query
    limit, delimiter = limit_of(query, "max-keys"), query.get("delimiter", "")
    if delimiter.endswith(" ") or len(delimiter) > NAME_MAX_BYTES:
        # A trailing space would match the space that is appended to the name of a folder marker.
        text = f"the delimiter must not end in a space or be longer than {NAME_MAX_BYTES:,} characters"
        raise S3Error("InvalidArgument", text)
    return ListingRange(*span_of(request.bucket, query.get("prefix", ""), after), delimiter, limit)


async def list_page(storage: Storage, request: S3Request, after: str) -> tuple[Listing, str | None]:
    """Return one batch of an S3 listing and, if more results follow, its last object key or folder."""
    bucket = request.bucket
    prefix, after, delimiter, limit = requested_range(request, after)
    listing = Listing([], False)
    if limit and len(prefix) <= NAME_MAX_BYTES:
        try:
            # Releases are hidden, so that `aws s3 sync --delete` does not remove them.
            listing = await storage.client.listing(
                prefix, after=after, delimiter=delimiter, limit=limit, kinds=OBJECTS
            )
        except OverBound as error:
            raise S3Error("InvalidArgument", str(error)) from None
    if not (listing.records or listing.folders):
        await storage.require_bucket(bucket)
    return listing, key_of(bucket, listing.last) if listing.more else None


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


def object_xml(tag: str, key: str, record: Record, details: str) -> str:
    # Formatted by hand for speed: there can be a thousand entries, and only the key needs escaping.
    return (
        f"<{tag}><Key>{escaped(key)}</Key>"
        f'<LastModified>{timestamp(record.modified)}</LastModified><ETag>"{etag_of(record)}"</ETag>'
        f"<Size>{record.size}</Size><StorageClass>{listed_class(record)}</StorageClass>{details}</{tag}>"
    )


def folder_xml(key: str) -> str:
    return element("CommonPrefixes", fields(Prefix=key))
