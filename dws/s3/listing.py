"""ListObjects, ListObjectsV2 and ListObjectVersions. A response normally takes one balancer request."""

from base64 import b64decode, urlsafe_b64encode
from typing import Final

from dws.limits import NAME_MAX_BYTES
from dws.messages import Listing
from dws.names import RELEASES_FOLDER, is_in_releases
from dws.s3.arguments import key_encoder, limit_of
from dws.s3.errors import S3Error
from dws.s3.metadata import etag_of
from dws.s3.names import key_of, span_of
from dws.s3.request import S3Request
from dws.s3.responses import OWNER, respond_xml
from dws.s3.storage import Storage
from dws.s3.xml import element, escaped, fields, timestamp

#: How many consecutive release folders one listing request may skip before it fails.
_SKIPPED_MAX: Final = 1_000


async def list_objects(storage: Storage, request: S3Request) -> None:
    query, encode = request.query, key_encoder(request.query)
    if query.get("list-type", "1") not in ("1", "2"):
        raise S3Error("InvalidArgument", "list-type must be 1 or 2")
    if query.get("list-type") == "2":
        token, start = query.get("continuation-token"), query.get("start-after")
        listing, last = await _page(storage, request, _key_in(token) if token else start or "")
        own = fields(
            KeyCount=len(listing.records) + len(listing.folders),
            StartAfter=start and encode(start),
            ContinuationToken=token,
            NextContinuationToken=last and urlsafe_b64encode(last.encode()).decode(),
        )
        owner = OWNER if query.get("fetch-owner") == "true" else ""
    else:
        marker = query.get("marker", "")
        listing, last = await _page(storage, request, marker)
        own, owner = fields(Marker=encode(marker), NextMarker=last and encode(last)), OWNER
    respond_xml(request, "ListBucketResult", own, *_entries(request, listing, "Contents", owner))


async def list_versions(storage: Storage, request: S3Request) -> None:
    """Handle ListObjectVersions, with one version per object. Some tools use it to empty a bucket."""
    marker, encode = request.query.get("key-marker", ""), key_encoder(request.query)
    listing, last = await _page(storage, request, marker)
    own = fields(
        KeyMarker=encode(marker), NextKeyMarker=last and encode(last), NextVersionIdMarker=last and "null"
    )
    only = fields(VersionId="null", IsLatest=True)
    respond_xml(request, "ListVersionsResult", own, *_entries(request, listing, "Version", only + OWNER))


def _key_in(token: str) -> str:
    try:
        return b64decode(token, b"-_", validate=True).decode()
    except ValueError:
        raise S3Error("InvalidArgument", "invalid continuation token") from None


async def _page(storage: Storage, request: S3Request, after: str) -> tuple[Listing, str | None]:
    """Return one batch of an S3 listing and, if more results follow, its last object key or folder."""
    query, bucket = request.query, request.bucket
    limit, delimiter = limit_of(query, "max-keys"), query.get("delimiter", "")
    if delimiter.endswith(" ") or len(delimiter) > NAME_MAX_BYTES:
        # A trailing space would match the space that is appended to the name of a folder marker.
        text = f"the delimiter must not end in a space or be longer than {NAME_MAX_BYTES:,} characters"
        raise S3Error("InvalidArgument", text)
    prefix, after = span_of(bucket, query.get("prefix", ""), after)
    listing = Listing([], False)
    if limit and len(prefix) <= NAME_MAX_BYTES:
        listing = await _without_releases(storage, prefix, after, delimiter, limit)
    if not (listing.records or listing.folders):
        await storage.require_bucket(bucket)
    return listing, key_of(bucket, listing.last) if listing.more else None


async def _without_releases(storage: Storage, prefix: str, after: str, delimiter: str, limit: int) -> Listing:
    """Return a batch of a listing without the folders in which dws keeps deployed versions of websites. They
    are hidden so that `aws s3 sync --delete` does not remove them. Only the last batch can be empty."""
    for _ in range(_SKIPPED_MAX):
        listing = await storage.client.listing(prefix, after=after, delimiter=delimiter, limit=limit)
        records = [each for each in listing.records if not is_in_releases(each.name)]
        folders = [each for each in listing.folders if not is_in_releases(each)]
        if records or folders or not listing.more:
            return Listing(records, listing.more, folders)
        site, is_inside, _rest = listing.last.partition(RELEASES_FOLDER)
        after = max(listing.last, f"{site}{RELEASES_FOLDER}\U0010ffff" if is_inside else "")
    text = f"the listing would skip over {_SKIPPED_MAX:,} hidden website release folders: use a longer prefix"
    raise S3Error("InvalidArgument", text)


def _entries(request: S3Request, listing: Listing, tag: str, per_object: str) -> list[str]:
    """Return the XML elements common to ListObjects, ListObjectsV2 and ListObjectVersions responses."""
    query, bucket, encode = request.query, request.bucket, key_encoder(request.query)
    head = fields(
        Name=bucket,
        Prefix=encode(query.get("prefix", "")),
        Delimiter=encode(query.get("delimiter", "")) or None,
        MaxKeys=limit_of(query, "max-keys"),
        EncodingType=query.get("encoding-type") or None,
        IsTruncated=listing.more,
    )
    # Formatted by hand for speed: there can be a thousand entries, and only the key needs escaping.
    objects = [
        f"<{tag}><Key>{escaped(encode(key_of(bucket, record.name)))}</Key>"
        f'<LastModified>{timestamp(record.modified)}</LastModified><ETag>"{etag_of(record)}"</ETag>'
        f"<Size>{record.size}</Size><StorageClass>STANDARD</StorageClass>{per_object}</{tag}>"
        for record in listing.records
    ]
    folders = [fields(Prefix=encode(key_of(bucket, folder))) for folder in listing.folders]
    return [head, *objects, *(element("CommonPrefixes", folder) for folder in folders)]
