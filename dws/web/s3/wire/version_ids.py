"""S3 version ids, and the response headers that carry them.

The id of a version is its dws version, such as `3.17`, or `null` if it was stored while versioning was not
enabled. Inside the gateway, `null` is NULL_VERSION, and LATEST stands for a request without an id.
"""

from typing import Final

from dws.protocol.messages import NULL_VERSION, Revision
from dws.protocol.names import format_version, parse_version
from dws.web.s3.wire.errors import S3Error

LATEST: Final = 0
NULL_ID: Final = "null"
VERSION_ID: Final = "x-amz-version-id"
DELETE_MARKER: Final = ("x-amz-delete-marker", "true")


def parse_id(text: str | None) -> int:
    """Return the version that an id names, or LATEST if there is no id. Raises S3Error."""
    if not text:
        return LATEST
    try:
        return NULL_VERSION if text == NULL_ID else parse_version(text)
    except ValueError:
        advice = "use 'null', or an id such as 3.17 from ListObjectVersions"
        raise S3Error("InvalidArgument", f"invalid version id {text[:40]!r}: {advice}") from None


def format_id(version: int) -> str:
    return NULL_ID if version == NULL_VERSION else format_version(version)


def id_of(revision: Revision) -> str:
    return NULL_ID if revision.is_null else format_version(revision.version)


def no_such_version(key: str, version: int) -> S3Error:
    return S3Error("NoSuchVersion", f"the object {key[:80]!r} has no version {format_id(version)}")
