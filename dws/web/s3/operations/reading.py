"""S3 GetObject, HeadObject and GetObjectAttributes. Headers and body always come from one version.

Bytes are sent as stored, never compressed, in constant memory. They come through the same batched lookups,
batched fetches and cache as the pages of a web site. The headers of a current version are cached while the
lease covers its lookup. A change of the version's lock or tags ends that like any other write.
"""

import asyncio
import time
from collections.abc import Awaitable, Mapping
from functools import partial
from sys import getsizeof
from typing import Final

from msgspec import Struct

from dws.access.policy import Action, FrontEnd, Principal
from dws.client.download import Replaced, replaced
from dws.client.local_reads import unlocated
from dws.client.lookup import LocatedPage, Lookup, NotInSync
from dws.errors import TryAgain, Unreachable
from dws.primitives.cache import Section
from dws.protocol.limits import KIB
from dws.protocol.messages import NULL_VERSION, Record, Revision, Span
from dws.protocol.s3 import PartLayout
from dws.sdk.inputs.guessed_types import is_scriptable_guess, page_type
from dws.tenancy.history import Candidate, age_start, expiry_of
from dws.tenancy.records import Bucket, LifecycleRule
from dws.web.base.content.bodies import PAGE_MAX
from dws.web.base.content.conditional import SANDBOX, ConditionResult, content_range, http_date
from dws.web.monitoring.counters import VisitReporters
from dws.web.s3.auth.anonymous import AnonymousReads
from dws.web.s3.auth.authentication import Permissions
from dws.web.s3.context.request import S3Request, respond_xml
from dws.web.s3.context.storage import RETRY_PAUSE_S, RETRY_S, Storage, listed_version, open_span
from dws.web.s3.operations.locks import lock_headers, withheld_lock_headers
from dws.web.s3.wire.checksums import CHECKSUM_TYPE, checksum_xml
from dws.web.s3.wire.conditions import evaluate_read
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.metadata import (
    EXPIRATION,
    OVERRIDES,
    TAG_COUNT,
    checksums_of,
    class_of,
    etag_of,
    expiration_header,
    overrides_of,
    restore_headers,
    stored_metadata,
    stored_tags,
)
from dws.web.s3.wire.targets import (
    LATEST,
    VERSION_ID,
    id_of,
    limit_of,
    name_of,
    parse_part_number,
    parse_uint,
)
from dws.web.s3.wire.xml import element, fields
from dws.web.server.exchange import Exchange
from dws.web.server.headers import Headers, HttpError

#: A read starts again if the object is replaced between the metadata lookup and the data request.
_ATTEMPTS: Final = 16
_IN_304: Final = ("etag", "last-modified", "cache-control", "expires", VERSION_ID, *SANDBOX)
_TYPE_OVERRIDE: Final = "response-content-type"
#: As in S3, the right to get an object does not reveal its tags or its lock. An expiry can reveal a tag.
_NOT_FOR_ANONYMOUS: Final = (TAG_COUNT, EXPIRATION, "x-amz-object-lock-")
_ASKED: Final = "x-amz-object-attributes"
_MARKER: Final = "x-amz-part-number-marker"
_ATTRIBUTES: Final = ("ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize")
#: Estimated memory of the Python objects of one cached object, and of one header field, without their text.
_ENTRY_BYTES: Final = KIB
_FIELD_BYTES: Final = 200


class _Current(Struct, frozen=True, gc=False):
    """The current version of an object, and the headers that it has under these settings of its bucket."""

    page: LocatedPage
    fields: dict[str, str]
    lookup: Lookup
    settings: tuple[bool, tuple[LifecycleRule, ...]]


class ObjectReader:
    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._link = storage.link
        self._objects: Section[str, _Current] = Section(storage.link.cache)
        self._bodies = storage.link.bodies
        self._reporters = VisitReporters(storage.link.calls)
        self._anonymous = AnonymousReads(storage.link)

    async def get_object(self, request: S3Request) -> None:
        name, deadline, overwrites = name_of(request.bucket, request.key), time.monotonic() + RETRY_S, 0
        while overwrites < _ATTEMPTS:
            try:
                return await self._read(request, name)
            except (Replaced, NotInSync, Unreachable, TryAgain) as error:
                self._objects.drop(name)
                if request.exchange.is_answered or time.monotonic() >= deadline:
                    raise
                if isinstance(error, Replaced):
                    overwrites += 1
                else:
                    await asyncio.sleep(RETRY_PAUSE_S)
        raise S3Error("SlowDown", "the object was repeatedly overwritten during the read; retry later")

    async def _read(self, request: S3Request, name: str) -> None:
        settings, version = request.settings, request.version
        if request.sender.is_anonymous:
            return await self._read_anonymously(request, name)
        if version != LATEST and (settings.versioning or version != NULL_VERSION):
            return await self._read_version(request, version)
        if (found := await self._find(name, settings)) is None:
            if not settings.versioning:
                raise await self._storage.not_found(request.bucket, request.key)
            # This reports a delete marker, or else reads a version that was stored in the meantime.
            return await self._read_version(request, LATEST)
        await self._respond(request, found.page.record, found.fields, found.page)

    async def _find(self, name: str, bucket: Bucket) -> _Current | None:
        """Return the current version of an object, or None. Only a second read asks for the lease."""
        link, cached = self._link, self._objects.get(name)
        is_versioned, rules = settings = bool(bucket.versioning), bucket.lifecycle
        if cached is not None and cached.settings == settings and link.lease.covers((cached.lookup,)):
            return cached
        lookup = await link.lookups.locate(name, needs_live_copy=False)
        if (page := lookup.pages.get(name)) is None:
            return None
        record, revision, former_id = page.record, None, ""
        # Expiry counts from the upload time in the revision. The record may have the file's own date.
        if is_versioned or (rules and expiry_of(rules, Candidate.of(record), time.time())):
            if (listed := await listed_version(link, link.client, name, page.version)) is None:
                raise replaced(name)
            revision, former_id = listed.revision, listed.former_id
        found = _Current(page, _fields_of(record, revision, bucket, former_id), lookup, settings)
        if page.holders:
            size_bytes = 2 * (getsizeof(name) + len(record.packed_extra)) + _FIELD_BYTES * len(found.fields)
            self._objects.put(name, found, _ENTRY_BYTES + size_bytes)
        return found

    async def _read_anonymously(self, request: S3Request, name: str) -> None:
        if request.version != LATEST:
            raise S3Error("AccessDenied", "a request for a version by its id must be signed")
        if request.query.keys() & OVERRIDES:
            # Otherwise a link could have any upload displayed as HTML.
            raise S3Error("InvalidRequest", "a request with response-* parameters must be signed")
        if not (version := await self._anonymous.readable_version(request.permissions.config, name)):
            raise await self._storage.not_found(request.bucket, request.key)
        found = await self._find(name, request.settings)
        if found is None or found.page.version != version:
            raise replaced(name)
        fields = {it: value for it, value in found.fields.items() if not it.startswith(_NOT_FOR_ANONYMOUS)}
        await self._respond(request, found.page.record, fields, found.page)

    async def _read_version(self, request: S3Request, version: int | str) -> None:
        """Send a version that may not be current. Each request confirms that S3 still lists it."""
        settings = request.settings
        record, revision, former_id = await self._storage.require_object(settings, request.key, version)
        await self._respond(request, record, _fields_of(record, revision, settings, former_id), None)

    async def _respond(
        self, request: S3Request, record: Record, whole: dict[str, str], page: LocatedPage | None
    ) -> None:
        """Send an object. `page` is None if the version has not been located yet."""
        result, headers = _select(request, record, whole, page.restored_at if page else 0.0)
        if request.method == "HEAD" or result.start == result.end:
            return request.respond(result.status, headers)
        link, bodies, exchange = self._link, self._bodies, request.exchange
        own = page or unlocated(record, [*link.calls.directory.servers])
        is_cheap = bodies.is_cheap(own, "")
        fits = is_cheap or (own.size <= PAGE_MAX and bodies.can_pin(own, ""))
        body = (bodies.cached(own, "") or bodies.from_host(own)) if fits else None
        if body is None and page is None:
            async with open_span(link, Span(own.name, own.version, result.start, result.end)) as download:
                await self._send_long(request, download.send(exchange, result.status, headers))
        elif is_cheap:
            await self._send_from_memory(exchange, own, result, headers, body)
        elif fits:
            with bodies.pinned(own, ""):
                await self._send_from_memory(exchange, own, result, headers, body)
                await exchange.connection.writer.drained()
        else:
            with await bodies.open(own, result.start, result.end) as download:
                await self._send_long(request, download.send(exchange, result.status, headers))

    async def _send_long(self, request: S3Request, sending: Awaitable[None]) -> None:
        """Send an object for as long as the request's sender may read it."""
        self._link.rechecks.add(request.exchange, partial(self._recheck, request))
        try:
            await sending
        finally:
            self._link.rechecks.discard(request.exchange)

    async def _recheck(self, request: S3Request) -> None:
        """Raise HttpError if the sender may no longer read the object. Its signature may expire."""
        config, sender = self._link.watch.config, request.sender
        if sender.key is not None:
            if (key := config.keys.get(sender.key.id)) is None or key.why_invalid(time.time()):
                raise HttpError(403, "its access key was revoked, or has expired")
            sender = Principal.of_key(FrontEnd.S3, key)
        try:
            Permissions(config, sender).check(Action.READ, request.bucket, request.key)
            if sender.is_anonymous:
                await self._anonymous.readable_version(config, f"/{request.bucket}/{request.key}")
        except S3Error as error:
            raise HttpError(error.status, error.reason) from None

    async def _send_from_memory(
        self, exchange: Exchange, page: LocatedPage, result: ConditionResult, headers: Headers,
        body: bytes | None,
    ) -> None:  # fmt: skip
        """Send a page. `body` is its content, unless that must be fetched."""
        body, is_fetched = (body, False) if body else await self._bodies.load(page, "")
        if not is_fetched and page.holders and (tally := self._reporters.tally_for(page.holders[0])):
            tally.visit(page.name, 1, result.end - result.start)
        exchange.response_bytes(result.status, headers, memoryview(body)[result.start : result.end])


def _fields_of(record: Record, revision: Revision | None, bucket: Bucket, former_id: str) -> dict[str, str]:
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
    if revision and revision.is_current:
        fields |= expiration_header(bucket.lifecycle, Candidate.of(record), age_start(revision, time.time()))
    if revision and bucket.versioning:
        fields |= {VERSION_ID: id_of(revision, former_id)} | lock_headers(revision.lock)
    return fields


def _select(
    request: S3Request, record: Record, whole: dict[str, str], restored_at: float
) -> tuple[ConditionResult, Headers]:
    """Return the status, range and headers to send. `whole` are the headers for the whole object."""
    result, fields = evaluate_read(request.headers, record, restored_at), dict(whole)
    for name in withheld_lock_headers(request):
        fields.pop(name, None)
    if record.modified > (now := time.time()):
        # RFC 9110, 8.8.2.1: never later than Date. The writer's clock, or a file's time, can be ahead.
        fields["last-modified"] = http_date(now // 1)
    if is_scriptable_guess(record) and not (request.settings.is_site or request.query.get(_TYPE_OVERRIDE)):
        fields |= SANDBOX
    if result.status == 304:
        return result, [(name, value) for name, value in fields.items() if name in _IN_304]
    if request.query:
        fields |= overrides_of(request.query)
    wants_checksum = request.headers.get("x-amz-checksum-mode", "").upper() == "ENABLED"
    described = checksums_of(record, with_type=True) if wants_checksum and result.status == 200 else {}
    if "partNumber" in request.query:
        result, described = _select_part(request, PartLayout(record), described)
    fields |= described
    fields["content-length"] = str(result.end - result.start)
    if result.status == 206:
        fields["content-range"] = content_range(result, record.size)
    return result, list(fields.items())


def _select_part(
    request: S3Request, layout: PartLayout, checksums: dict[str, str]
) -> tuple[ConditionResult, dict[str, str]]:
    """Return the range of the requested part, and the headers that replace the whole object's checksums."""
    number = parse_part_number(request.query["partNumber"])
    if "range" in request.headers:
        raise S3Error("InvalidRequest", "a request cannot have both a Range header and a partNumber")
    if number > layout.count:
        raise S3Error("InvalidPartNumber", f"partNumber is {number:,}, but the last part is {layout.count:,}")
    start, end, checksum = layout.part(number)
    if layout.is_multipart:
        own = {name: value if name == CHECKSUM_TYPE else checksum for name, value in checksums.items()}
        checksums = (own if checksum else {}) | {"x-amz-mp-parts-count": str(layout.count)}
    # No Content-Range can describe an empty part.
    return ConditionResult(206 if end > start else 200, start, end), checksums


async def get_attributes(storage: Storage, request: S3Request) -> None:
    asked = set(request.headers.get(_ASKED, "").replace(",", " ").split())
    if not asked or not asked <= set(_ATTRIBUTES):
        raise S3Error("InvalidArgument", f"{_ASKED} must list some of {', '.join(_ATTRIBUTES)}")
    found = await storage.require_object(request.settings, request.key, request.version)
    record = found.record
    headers = [("last-modified", http_date(record.modified)), *found.version_headers]
    if evaluate_read(request.headers, record).status == 304:
        request.respond(304, headers)
        return
    # Only here, S3 leaves out the quotes of the ETag and the part count of a composite checksum.
    checksums = {
        name: value.partition("-")[0] for name, value in checksums_of(record, with_type=True).items()
    }
    elements = {
        "ETag": fields(ETag=etag_of(record)),
        "Checksum": element("Checksum", checksum_xml(checksums)) if checksums else "",
        "ObjectParts": _parts_xml(record, request.headers) if "ObjectParts" in asked else "",
        "StorageClass": fields(StorageClass=class_of(record)),
        "ObjectSize": fields(ObjectSize=record.size),
    }
    chosen = (text for name, text in elements.items() if name in asked)
    respond_xml(request, "GetObjectAttributesResponse", *chosen, headers=headers)


def _parts_xml(record: Record, headers: Mapping[str, str]) -> str:
    marker, limit = parse_uint(_MARKER, headers.get(_MARKER) or "0"), limit_of(headers, "x-amz-max-parts")
    layout, names = PartLayout(record), list(checksums_of(record))
    if not layout.is_multipart:
        return ""
    numbers = range(marker + 1, min(marker + limit, layout.count) + 1)
    last = numbers[-1] if numbers else marker
    entries = []
    for number in numbers:
        start, end, checksum = layout.part(number)
        checksums = checksum_xml(dict.fromkeys(names, checksum)) if checksum else ""
        entries.append(element("Part", fields(PartNumber=number, Size=end - start), checksums))
    head = fields(
        PartsCount=layout.count, PartNumberMarker=marker, NextPartNumberMarker=last, MaxParts=limit,
        IsTruncated=bool(limit) and last < layout.count,
    )  # fmt: skip
    return element("ObjectParts", head, *entries)
