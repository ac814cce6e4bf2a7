"""The parts of a grant that an imported access key lacks, because its policy in MinIO did not allow them."""

from enum import StrEnum

from msgspec import Struct


class Right(StrEnum):
    """A part of a grant that can be withheld. Except for the first, each value is an action of MinIO."""

    HISTORY = "History"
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


class Restriction(Struct, frozen=True):
    """Rights that a key lacks, except for the names that start with one of `except_in`."""

    rights: tuple[Right, ...]
    except_in: tuple[str, ...]

    def withholds(self, right: Right, name: str) -> bool:
        return right in self.rights and not name.startswith(self.except_in)

    @property
    def text(self) -> str:
        exceptions = f" (except in {', '.join(self.except_in)})" if self.except_in else ""
        return ", ".join(self.rights) + exceptions
