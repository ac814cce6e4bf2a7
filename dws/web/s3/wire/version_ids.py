"""S3 version ids, and the response headers that carry them.

The id of a version is its dws version, such as `3.17`, or `null` if it was stored while versioning was not
enabled. A restored or imported version shows its former id instead. Inside the gateway, `null` is
NULL_VERSION, LATEST stands for a request without an id, and an id of another store's form stays a string.
"""

from typing import Final

from dws.protocol.extras import is_version_id
from dws.protocol.messages import NULL_VERSION, Revision
from dws.protocol.names import format_version
from dws.protocol.version_ids import NULL_ID, UNISSUED, own_version
from dws.web.s3.wire.errors import S3Error

LATEST: Final = 0
VERSION_ID: Final = "x-amz-version-id"
DELETE_MARKER: Final = ("x-amz-delete-marker", "true")


def parse_id(text: str | None) -> int | str:
    """Return the gateway's form of an id, or LATEST if there is no id. Raises S3Error."""
    if not text:
        return LATEST
    if not is_version_id(text):
        advice = "use 'null', or an id such as 3.17 from ListObjectVersions"
        raise S3Error("InvalidArgument", f"invalid version id {text[:40]!r}: {advice}")
    version = own_version(text)
    return version if version != UNISSUED and format_id(version) == text else text


def format_id(version: int | str) -> str:
    if isinstance(version, str):
        return version
    return NULL_ID if version == NULL_VERSION else format_version(version)


def id_of(revision: Revision, former_id: str = "") -> str:
    return former_id or (NULL_ID if revision.is_null else format_version(revision.version))


def no_such_version(key: str, version: int | str) -> S3Error:
    return S3Error("NoSuchVersion", f"the object {key[:80]!r} has no version {format_id(version)}")
