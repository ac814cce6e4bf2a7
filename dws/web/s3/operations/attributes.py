"""S3 GetObjectAttributes."""

from collections.abc import Mapping
from typing import Final

from dws.protocol.messages import Record
from dws.protocol.s3.part_layout import PartLayout
from dws.web.base.content.conditional import http_date
from dws.web.s3.context.request import S3Request
from dws.web.s3.context.responses import respond_xml
from dws.web.s3.context.storage import Storage
from dws.web.s3.wire.arguments import limit_of, parse_uint
from dws.web.s3.wire.checksums import checksum_xml
from dws.web.s3.wire.conditions import evaluate_read
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.metadata import checksums_of, etag_of
from dws.web.s3.wire.storage_classes import class_of
from dws.web.s3.wire.xml import element, fields

_ASKED: Final = "x-amz-object-attributes"
_MARKER: Final = "x-amz-part-number-marker"
_ATTRIBUTES: Final = ("ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize")


async def get_attributes(storage: Storage, request: S3Request) -> None:
    asked = set(request.headers.get(_ASKED, "").replace(",", " ").split())
    if not asked or not asked <= set(_ATTRIBUTES):
        raise S3Error("InvalidArgument", f"{_ASKED} must list some of {', '.join(_ATTRIBUTES)}")
    found = await storage.require_object(request.settings, request.key, request.version)
    record, headers = (
        found.record,
        [("last-modified", http_date(found.record.modified)), *found.version_headers],
    )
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
