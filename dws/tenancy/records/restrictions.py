"""The parts of its grants that an access key lacks, because of its options or of its policy in MinIO."""

from enum import StrEnum
from typing import Final

from msgspec import Struct


class Right(StrEnum):
    """A part of a grant that can be withheld. Except for the first, each value is an action of MinIO."""

    HISTORY = "History"
    READ = "GetObject"
    LIST = "ListBucket"
    DELETE = "DeleteObject"
    GET_TAGS = "GetObjectTagging"
    PUT_TAGS = "PutObjectTagging"
    DELETE_TAGS = "DeleteObjectTagging"
    GET_ATTRIBUTES = "GetObjectAttributes"
    GET_VERSION_ATTRIBUTES = "GetObjectVersionAttributes"
    GET_RETENTION = "GetObjectRetention"
    GET_LEGAL_HOLD = "GetObjectLegalHold"
    LIST_UPLOADS = "ListBucketMultipartUploads"
    LIST_PARTS = "ListMultipartUploadParts"
    ABORT_UPLOAD = "AbortMultipartUpload"
    GET_LOCATION = "GetBucketLocation"
    GET_POLICY = "GetBucketPolicy"
    PUT_POLICY = "PutBucketPolicy"
    GET_POLICY_STATUS = "GetBucketPolicyStatus"
    GET_CORS = "GetBucketCors"
    PUT_CORS = "PutBucketCors"
    DELETE_CORS = "DeleteBucketCors"
    GET_BUCKET_TAGS = "GetBucketTagging"
    GET_VERSIONING = "GetBucketVersioning"
    GET_LIFECYCLE = "GetLifecycleConfiguration"
    GET_LOCK_SETTINGS = "GetBucketObjectLockConfiguration"


#: The rights that define a key as its grants do, each with its verb. `dws access-key unrestrict` does not
#: give them.
BASIC_RIGHTS: Final = {Right.READ: "read", Right.LIST: "list", Right.DELETE: "delete"}


class Restriction(Struct, frozen=True):
    """Rights that a key lacks, except for the names that start with one of `except_in`.

    Each of the BASIC_RIGHTS has a restriction of its own.
    """

    rights: tuple[Right, ...]
    except_in: tuple[str, ...]

    def withholds(self, right: Right, name: str) -> bool:
        return right in self.rights and not name.startswith(self.except_in)

    @property
    def is_basic(self) -> bool:
        return any(it in BASIC_RIGHTS for it in self.rights)

    @property
    def text(self) -> str:
        places = ", ".join(self.except_in)
        if self.is_basic:
            return f"no {BASIC_RIGHTS[self.rights[0]]}" + f" except in {places}" * bool(places)
        exceptions = f" (except in {places})" if places else ""
        return ", ".join(self.rights) + exceptions
