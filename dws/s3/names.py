"""Buckets and keys as names of pages, and back: one name for each key, in the order of the keys.

The key `a/b` of the bucket `site` is the page `/site/a/b`. A name cannot end in a slash, as the marker of a
folder does, so a last segment of nothing but spaces gets one more: `a/` is `/site/a/ `, the first in its
folder. What is no object lies below HIDDEN_PREFIX, where no bucket is.
"""

import re
from typing import Final

from dws.limits import NAME_MAX_BYTES
from dws.names import HIDDEN_PREFIX, site_name_fault
from dws.s3.errors import S3Error
from dws.temporary_pages import MULTIPART_PARTS, MULTIPART_UPLOADS

BUCKETS: Final = f"{HIDDEN_PREFIX}buckets/"
UPLOADS: Final = MULTIPART_UPLOADS
PARTS: Final = MULTIPART_PARTS

_BUCKET_MAX_BYTES: Final = 255
_NEW_BUCKET: Final = re.compile(r"(?!.*\.\.)[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]")


def is_bucket(bucket: str) -> bool:
    """Any folder at the top is one, also `js` or `My_Site`, which S3 would not make."""
    is_folder = "/" not in bucket and not site_name_fault(f"/{bucket}")
    return is_folder and len(bucket.encode()) <= _BUCKET_MAX_BYTES


def check_bucket(bucket: str) -> None:
    if not is_bucket(bucket):
        raise S3Error("InvalidBucketName", f"no bucket can have the name {bucket[:80]!r}")


def is_dns_bucket(bucket: str) -> bool:
    """Return True if the name follows S3's rules, which is when clients may put it into a host name."""
    return _NEW_BUCKET.fullmatch(bucket) is not None


def check_new_bucket(bucket: str) -> None:
    if not is_dns_bucket(bucket):
        rule = "3 to 63 small letters and digits, with hyphens or single dots between them"
        raise S3Error("InvalidBucketName", f"the name of a new bucket has {rule}")


def place_of(bucket: str, key: str) -> str:
    """Where any text would stand among the names of the bucket's keys."""
    return f"/{bucket}/{key} " if _ends_blank(key) else f"/{bucket}/{key}"


def name_of(bucket: str, key: str) -> str:
    """Raises S3Error for a key that no page can stand for."""
    name = place_of(bucket, key)
    if fault := site_name_fault(name) if key else "is empty":
        is_long = len(name.encode(errors="replace")) > NAME_MAX_BYTES
        code = "KeyTooLongError" if is_long else "InvalidArgument"
        raise S3Error(code, f"the key {key[:80]!r}{', with its bucket,' if is_long else ''} {fault}")
    return name


def key_of(bucket: str, name: str) -> str:
    key = name[len(bucket) + 2 :]
    return key[:-1] if key.endswith(" ") and _ends_blank(key) else key


def span_of(bucket: str, prefix: str, after: str) -> tuple[str, str]:
    """What the names of the keys with this prefix and after this one begin with, and what they come after."""
    start = f"/{bucket}/{prefix}"
    first = place_of(bucket, after)
    if _ends_blank(prefix):
        # A page of this very name is a key with a space less.
        first = max(first, start)
    return start, first[:NAME_MAX_BYTES]


def _ends_blank(key: str) -> bool:
    return not key.rpartition("/")[2].strip(" ")
