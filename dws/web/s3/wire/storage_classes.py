"""S3 storage classes. A class is a label: every object is stored alike, and can be read at once."""

import re
from collections.abc import Mapping
from typing import Final

from dws.protocol.messages import Record
from dws.web.s3.wire.errors import S3Error

STORAGE_CLASS: Final = "x-amz-storage-class"

_STANDARD: Final = "STANDARD"
#: aws-cli skips the objects of these classes, unless it sees that they have been restored.
_ARCHIVES: Final = ("GLACIER", "DEEP_ARCHIVE")
#: Other S3 servers have classes of their own, so there is no fixed list.
_NAME: Final = re.compile(r"[A-Za-z0-9_-]{1,32}")


def sent_class(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the metadata that records a request's storage class. Raises S3Error."""
    name = headers.get(STORAGE_CLASS) or _STANDARD
    if not _NAME.fullmatch(name):
        text = f"{STORAGE_CLASS} must have at most 32 letters, digits, '_' or '-', got {name[:40]!r}"
        raise S3Error("InvalidStorageClass", text)
    return {} if name == _STANDARD else {STORAGE_CLASS: name}


def class_of(record: Record) -> str:
    """Return the storage class of an object or a multipart upload. It needs no escaping in XML."""
    name = record.extra.get(STORAGE_CLASS)
    return name if name and _NAME.fullmatch(name) else _STANDARD


def listed_class(record: Record) -> str:
    """Return an object's class for a listing. There, aws-cli does not check whether it was restored."""
    name = class_of(record)
    return "GLACIER_IR" if name in _ARCHIVES else name


def restore_headers(record: Record) -> dict[str, str]:
    """Return the header that marks an object of an archive class as ready to be read."""
    return {"x-amz-restore": 'ongoing-request="false"'} if class_of(record) in _ARCHIVES else {}
