"""Server-side S3 copies. The web servers transfer the bytes, which never pass through the gateway."""

import re
from typing import Final
from urllib.parse import unquote_to_bytes

from dws.errors import SourceChanged
from dws.messages import ANY, Record, Span
from dws.s3.arguments import check_version
from dws.s3.conditions import check_source
from dws.s3.errors import S3Error
from dws.s3.metadata import ETAG, Metadata, checksums_of, etag_of, sent_metadata, stored_metadata
from dws.s3.names import check_bucket, name_of
from dws.s3.request import S3Request
from dws.s3.responses import respond_when_done
from dws.s3.storage import Storage
from dws.s3.xml import fields, timestamp

COPY_SOURCE: Final = "x-amz-copy-source"
_RANGE: Final = re.compile(r"bytes=([0-9]{1,19})-([0-9]{1,19})")


async def copy_object(storage: Storage, request: S3Request) -> None:
    name, metadata = name_of(request.bucket, request.key), sent_metadata(request.headers)
    directive = request.headers.get("x-amz-metadata-directive", "COPY").upper()
    if directive not in ("COPY", "REPLACE"):
        raise S3Error("InvalidArgument", "x-amz-metadata-directive must be COPY or REPLACE")
    source = await source_of(storage, request)
    if directive == "COPY":
        if source.name == name and "x-amz-storage-class" not in request.headers:
            raise S3Error("InvalidRequest", "to copy an object onto itself, use metadata directive REPLACE")
        metadata = stored_metadata(source)
    await storage.require_bucket(request.bucket, for_writing=True)
    condition = await storage.condition(request, name)
    metadata = metadata.plus({ETAG: etag_of(source)} | checksums_of(source))
    work = copy(storage, request, name, whole(source), metadata, condition=condition)
    await respond_when_done(request, "CopyObjectResult", work)


async def copy(
    storage: Storage, request: S3Request, name: str, span: Span, metadata: Metadata, *, condition: int = ANY,
    expires: int = 0,
) -> str:  # fmt: skip
    """Copy a byte range of an object to the page `name`, and return the S3 response's XML elements."""
    try:
        at = await storage.put(request, name, span, metadata, condition=condition, expires=expires)
    except SourceChanged:
        raise S3Error("SlowDown", "the source object changed during the copy; retry the request") from None
    return fields(ETag=f'"{metadata.pairs[ETAG]}"', LastModified=timestamp(at))


async def source_of(storage: Storage, request: S3Request) -> Record:
    """Return the metadata of an S3 copy's source object, after checking read access and preconditions."""
    path, _, version = request.headers[COPY_SOURCE].partition("?versionId=")
    try:
        bucket, _, key = unquote_to_bytes(path.encode("latin-1")).decode().removeprefix("/").partition("/")
    except UnicodeError:
        raise S3Error("InvalidArgument", f"{COPY_SOURCE} is not valid UTF-8") from None
    check_bucket(bucket)
    request.permissions.check(bucket, key)
    check_version(version)
    record = await storage.require_object(bucket, key)
    check_source(request.headers, record)
    return record


def whole(record: Record) -> Span:
    return Span(record.name, record.version, 0, record.size)


def requested_span(request: S3Request, source: Record) -> Span:
    field = request.headers.get(f"{COPY_SOURCE}-range")
    if field is None:
        return whole(source)
    found = _RANGE.fullmatch(field)
    if found is None or int(found[1]) > int(found[2]):
        raise S3Error("InvalidArgument", f"{COPY_SOURCE}-range must have the form bytes=FIRST-LAST")
    if int(found[2]) >= source.size:
        raise S3Error("InvalidRange", f"the copy range exceeds the source object's {source.size:,} bytes")
    return Span(source.name, source.version, int(found[1]), int(found[2]) + 1)
