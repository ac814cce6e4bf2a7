"""A reversible mapping from S3 buckets, keys and version ids to page names and versions.

The key `a/b` in the bucket `site` is the page `/site/a/b`. A page name cannot end in a slash as a folder
marker does, so a space is appended if the last segment is empty or all spaces: `a/` becomes `/site/a/ `,
which only control characters precede in its folder (see `dws.web.s3.operations.listing`). Internal pages
are stored under HIDDEN_PREFIX, outside all buckets.

The id of a version is its dws version, such as `3.17`, or `null` if it was stored while versioning was not
enabled. A restored or imported version shows its former id instead. Inside the gateway, `null` is
NULL_VERSION, LATEST stands for a request without an id, and an id of another store's form stays a string.
"""

from typing import Final

from dws.protocol.extras import is_version_id
from dws.protocol.limits import NAME_MAX_BYTES
from dws.protocol.messages import NULL_VERSION, Revision
from dws.protocol.names import MULTIPART_PARTS, MULTIPART_UPLOADS, S3_BUCKETS, format_version, site_name_error
from dws.protocol.version_ids import NULL_ID, UNISSUED, own_version
from dws.tenancy.validation import NEW_BUCKET_RULE, is_bucket, is_dns_bucket
from dws.web.s3.wire.errors import S3Error

BUCKETS: Final = S3_BUCKETS
UPLOADS: Final = MULTIPART_UPLOADS
PARTS: Final = MULTIPART_PARTS

LATEST: Final = 0
VERSION_ID: Final = "x-amz-version-id"
DELETE_MARKER: Final = ("x-amz-delete-marker", "true")


def check_bucket(bucket: str) -> None:
    if not is_bucket(bucket):
        raise S3Error("InvalidBucketName", f"invalid bucket name {bucket[:80]!r}")


def check_new_bucket(bucket: str) -> None:
    if not is_dns_bucket(bucket):
        raise S3Error("InvalidBucketName", f"the name of a new bucket must have {NEW_BUCKET_RULE}")


def normalize_key(sent: str) -> str:
    """Return a key without its leading slashes, as MinIO stores it. Call this before any access check.

    A key that has only slashes stays invalid, because an empty key would address the bucket itself.
    """
    return sent.lstrip("/") or sent


def unchecked_name(bucket: str, key: str) -> str:
    """Map an S3 object key to a page name without validation, so that a listing can start at any string."""
    return f"/{bucket}/{key} " if _ends_blank(key) else f"/{bucket}/{key}"


def name_of(bucket: str, key: str) -> str:
    """Return the name of the page that stores an S3 object. Raises S3Error if the object key is invalid."""
    name = unchecked_name(bucket, key)
    if problem := site_name_error(name) if key else "is empty":
        is_long = len(name.encode(errors="replace")) > NAME_MAX_BYTES
        code = "KeyTooLongError" if is_long else "InvalidArgument"
        raise S3Error(code, f"the key {key[:80]!r}{', with its bucket,' if is_long else ''} {problem}")
    return name


def key_of(bucket: str, name: str) -> str:
    key = name[len(bucket) + 2 :]
    return key[:-1] if key.endswith(" ") and _ends_blank(key) else key


def span_of(bucket: str, prefix: str, after: str) -> tuple[str, str]:
    """Convert a listing's key prefix and start-after key to the corresponding page names."""
    start = f"/{bucket}/{prefix}"
    first = unchecked_name(bucket, after)
    if _ends_blank(prefix):
        # The page named exactly `start` has a key with one space fewer, which does not match the prefix.
        first = max(first, start)
    return start, first[:NAME_MAX_BYTES]


def _ends_blank(key: str) -> bool:
    return not key.rpartition("/")[2].strip(" ")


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
