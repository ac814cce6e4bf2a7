"""Conversion between S3 object metadata and the key-value pairs that dws stores with a page (`extra`).

The pairs hold header names and values, and the ETag. A page that was not written through S3 may have any
entries, so only those that are safe as object headers are returned.
"""

import re
from collections.abc import Mapping
from typing import Final

from msgspec import Struct

from dws.httpd.request_fields import HeaderFields
from dws.limits import CONTENT_TYPE_MAX
from dws.messages import Record
from dws.names import is_content_type
from dws.s3.checksums import CHECKSUM_PREFIX
from dws.s3.errors import S3Error
from dws.sdk.content_types import bare_type

ETAG: Final = "etag"
METADATA_MAX_BYTES: Final = 2_560
"""The size limit of an S3 object's metadata names and values. It is below dws's limit on metadata per page,
because a multipart upload must also store the object key there."""

_USER_PREFIX: Final = "x-amz-meta-"
_STANDARD: Final = ("cache-control", "content-disposition", "content-encoding", "content-language", "expires")
OVERRIDES: Final = {f"response-{name}": name for name in (*_STANDARD, "content-type")}
#: Content types that clients send by default when they do not know the real type.
_DEFAULT_TYPES: Final = ("binary/octet-stream", "application/x-www-form-urlencoded")
#: To ignore these would let a client believe that its object is encrypted or appended to.
_UNSUPPORTED: Final = ("x-amz-server-side-encryption", "x-amz-write-offset-bytes")
_NAME: Final = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
_VALUE: Final = re.compile(r"[\t -~\x80-\xff]*")
_TAG: Final = re.compile(r"[0-9a-f]{32}(-[0-9]{1,5})?")


class Metadata(Struct, frozen=True):
    """An S3 object's content type and stored headers. If the type is "", it is guessed from the name."""

    content_type: str
    pairs: dict[str, str]

    def plus(self, pairs: Mapping[str, str]) -> "Metadata":
        return Metadata(self.content_type, {**self.pairs, **pairs})


def sent_metadata(headers: HeaderFields) -> Metadata:
    """Return the object metadata in a request's headers. Raises S3Error if it cannot be stored."""
    pairs = {}
    for name in headers:
        if name.startswith(_USER_PREFIX) or name in _STANDARD:
            pairs[name] = ",".join(headers.get_all(name))
            _check_field(name, pairs[name])
        elif name.startswith(_UNSUPPORTED):
            raise S3Error("NotImplemented", f"{name[:80]}: dws does not encrypt or append to objects")
    if sum(len(name) + len(value.encode()) for name, value in pairs.items()) > METADATA_MAX_BYTES:
        raise S3Error("MetadataTooLarge", f"object metadata too large (limit: {METADATA_MAX_BYTES:,} bytes)")
    kind = headers.get("content-type", "").strip()
    if len(kind) > CONTENT_TYPE_MAX or not is_content_type(kind):
        raise S3Error("InvalidArgument", f"Content-Type must be at most {CONTENT_TYPE_MAX} ASCII characters")
    return Metadata("" if bare_type(kind) in _DEFAULT_TYPES else kind, pairs)


def stored_metadata(record: Record) -> Metadata:
    pairs = {
        name: value
        for name, value in record.extra.items()
        if (name.startswith(_USER_PREFIX) or name in _STANDARD) and _is_field(name, value)
    }
    return Metadata(record.content_type, pairs)


def checksums_of(record: Record) -> dict[str, str]:
    pairs = record.extra.items()
    return {
        name: value for name, value in pairs if name.startswith(CHECKSUM_PREFIX) and _is_field(name, value)
    }


def etag_of(record: Record) -> str:
    """Return an object's ETag without quotes. If no MD5 is stored, return a multipart-style ETag, which
    clients do not compare with the content."""
    etag = record.extra.get(ETAG, "")
    return etag if _TAG.fullmatch(etag) else f"{record.digest[:16].hex()}-1"


def overrides_of(query: Mapping[str, str]) -> dict[str, str]:
    """Return the response headers that `response-*` query parameters set, such as a download's name."""
    fields = {OVERRIDES[name]: query[name].encode().decode("latin-1") for name in query.keys() & OVERRIDES}
    for name, value in fields.items():
        _check_field(name, value)
    return fields


def _is_field(name: str, value: str) -> bool:
    return bool(_NAME.fullmatch(name) and _VALUE.fullmatch(value))


def _check_field(name: str, value: str) -> None:
    if not _is_field(name, value):
        raise S3Error("InvalidArgument", f"the header {name[:80]!r} contains a character not allowed in HTTP")
