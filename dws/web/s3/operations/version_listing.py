"""ListObjectVersions. It never shows the versions that only a bucket's history keeps."""

from functools import partial
from typing import Final

from dws.protocol.limits import LIST_MAX_ENTRIES, NAME_MAX_BYTES
from dws.protocol.messages import PageVersion, Record, Revision, Versions, View
from dws.protocol.names import name_error
from dws.protocol.namespace import OBJECTS
from dws.protocol.version_ids import UNISSUED
from dws.sdk.paging import versions_of
from dws.web.s3.context.request import S3Request
from dws.web.s3.context.responses import OWNER, respond_xml
from dws.web.s3.context.storage import Storage
from dws.web.s3.operations.listing import folder_xml, head_xml, list_page, object_xml, requested_range
from dws.web.s3.operations.listing_scan import ListingRange, in_key_order, in_name_order, name_of_entry, scan
from dws.web.s3.wire.arguments import key_encoder, next_marker
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.names import key_of
from dws.web.s3.wire.version_ids import LATEST, id_of, parse_id
from dws.web.s3.wire.xml import element, escaped, fields, timestamp

#: The most balancer requests for one response. Each examines a few thousand pages.
_REQUESTS_MAX: Final = 1_000
_IS_LATEST: Final = {it: fields(IsLatest=it) for it in (False, True)}

#: A version, a delete marker, or the name of a folder.
_Entry = PageVersion | str


async def list_versions(storage: Storage, request: S3Request) -> None:
    query, bucket, encode = request.query, request.bucket, key_encoder(request.query)
    marker, id_marker = query.get("key-marker", ""), query.get("version-id-marker", "")
    after_id = parse_id(id_marker)
    if id_marker and not marker:
        raise S3Error("InvalidArgument", "version-id-marker requires a key-marker")
    if request.settings.versioning:
        wanted = requested_range(request, marker)
        wanted = wanted._replace(after_version=await _marked_version(storage, wanted.after, after_id))
        entries, is_truncated = await in_key_order(bucket, wanted, partial(_versions, storage, bucket))
    else:
        found, last_key = await list_page(storage, request, marker)
        entries = [it if isinstance(it, str) else _null_version(it) for it in found]
        is_truncated = last_key is not None
    markers = fields(KeyMarker=encode(marker), VersionIdMarker=id_marker)
    if is_truncated:
        last = entries[-1]
        markers += fields(
            NextKeyMarker=next_marker(query, key_of(bucket, name_of_entry(last))),
            NextVersionIdMarker=None if isinstance(last, str) else id_of(last.revision, last.former_id),
        )
    pages = [it for it in entries if not isinstance(it, str)]
    versions = [_version_xml(request, encode(key_of(bucket, it.name)), it) for it in pages]
    folders = [folder_xml(encode(key_of(bucket, it))) for it in entries if isinstance(it, str)]
    respond_xml(request, "ListVersionsResult", markers, head_xml(request, is_truncated), *versions, *folders)


async def _marked_version(storage: Storage, name: str, marker: int | str) -> int:
    """Return the number of the version after which a listing continues."""
    if marker == LATEST:
        return LATEST
    found = None if name_error(name) else await storage.listed_version(name, marker)
    return found.version if found else UNISSUED


def _null_version(record: Record) -> PageVersion:
    """Return the only version of an object in a bucket without versioning."""
    return PageVersion(record.name, Revision(record.version), record, record.version, True)


async def _versions(storage: Storage, bucket: str, wanted: ListingRange) -> tuple[list[_Entry], bool]:
    """Return the first entries of a range in the order of their names, and True if more follow."""
    prefix, after, delimiter, limit, after_version = wanted
    if not limit or len(prefix) > NAME_MAX_BYTES:
        return [], False
    if wanted.needs_scan:
        return await _scanned_versions(storage, bucket, wanted)
    if delimiter and after.startswith(prefix) and (cut := after.find(delimiter, len(prefix))) >= 0:
        # A marker inside a folder continues after that folder.
        after, after_version = after[: cut + len(delimiter)], LATEST
    entries: list[_Entry] = []
    # One entry beyond the limit shows whether the response is the last one.
    request = Versions(prefix, View.LISTED, min(limit + 1, LIST_MAX_ENTRIES), after, after_version, delimiter)
    pager = versions_of(storage.client, request, OBJECTS)
    for _ in range(_REQUESTS_MAX):
        reply = await pager.next()
        entries += in_name_order(reply.versions, reply.folders)
        if len(entries) > limit or not reply.more:
            return entries[:limit], len(entries) > limit
        pager.request.limit = min(limit + 1 - len(entries), LIST_MAX_ENTRIES)
    if entries:
        return entries, True
    text = "the listing would skip over too many deleted objects or website releases: use a longer prefix"
    raise S3Error("InvalidArgument", text)


async def _scanned_versions(storage: Storage, bucket: str, wanted: ListingRange) -> tuple[list[_Entry], bool]:
    request = Versions(wanted.prefix, View.LISTED, wanted.limit, wanted.after, wanted.after_version)
    pager = versions_of(storage.client, request, OBJECTS)

    async def next_versions() -> list[PageVersion]:
        return (await pager.next()).versions

    return await scan(bucket, wanted, pager, next_versions)


def _version_xml(request: S3Request, key: str, entry: PageVersion) -> str:
    # Formatted by hand for speed. Only a former id can need escaping.
    version_id = escaped(entry.former_id) if entry.former_id else id_of(entry.revision)
    details = f"<VersionId>{version_id}</VersionId>{_IS_LATEST[entry.is_latest]}{OWNER}"
    if entry.record is None:
        return element("DeleteMarker", fields(Key=key, LastModified=timestamp(entry.revision.since)), details)
    return object_xml(request, "Version", key, entry.record, details)
