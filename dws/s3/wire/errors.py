"""S3 errors: a code for clients, its HTTP status, and a human-readable message.

Transient errors use 503, which every client retries. Error documents are always well-formed XML.
"""

from collections.abc import Sequence
from html import escape
from typing import Final

from dws import errors
from dws.protocol.limits import TEXT_MAX

_CODES: Final = {
    400: """AccessControlListNotSupported AuthorizationHeaderMalformed AuthorizationQueryParametersError
        BadDigest BadRequest EntityTooLarge EntityTooSmall IncompleteBody IncorrectNumberOfFilesInPostRequest
        InvalidArgument InvalidBucketName InvalidDigest InvalidPart InvalidPartOrder InvalidPolicyDocument
        InvalidRequest InvalidStorageClass InvalidTag InvalidURI KeyTooLongError MalformedPolicy
        MalformedPOSTRequest MalformedTrailerError MalformedXML MaxMessageLengthExceeded
        MaxPostPreDataLengthExceededError MetadataTooLarge RequestTimeout XAmzContentSHA256Mismatch""",
    403: """AccessDenied AccessForbidden InvalidAccessKeyId QuotaExceeded RequestTimeTooSkewed
        SignatureDoesNotMatch""",
    404: """NoSuchBucket NoSuchBucketPolicy NoSuchCORSConfiguration NoSuchKey NoSuchLifecycleConfiguration
        NoSuchObjectLockConfiguration NoSuchPublicAccessBlockConfiguration NoSuchTagSet NoSuchUpload
        NoSuchVersion NoSuchWebsiteConfiguration ObjectLockConfigurationNotFoundError
        OwnershipControlsNotFoundError ReplicationConfigurationNotFoundError
        ServerSideEncryptionConfigurationNotFoundError""",
    405: "MethodNotAllowed",
    409: "BucketAlreadyOwnedByYou BucketNotEmpty ConditionalRequestConflict InvalidBucketState",
    411: "MissingContentLength",
    412: "PreconditionFailed",
    416: "InvalidPartNumber InvalidRange",
    500: "InternalError",
    501: "NotImplemented",
    503: "ServiceUnavailable SlowDown",
    507: "InsufficientStorage",
}
STATUS: Final = {code: status for status, codes in _CODES.items() for code in codes.split()}

_CODE_BY_CLUSTER_ERROR: Final[dict[type[errors.DwsError], str]] = {
    errors.BadName: "InvalidArgument",
    errors.BadRequest: "InvalidRequest",
    errors.OverBound: "EntityTooLarge",
    errors.NotFound: "NoSuchKey",
    errors.Conflict: "PreconditionFailed",
    errors.Full: "InsufficientStorage",
    errors.TryAgain: "SlowDown",
    errors.IntegrityError: "InternalError",
}


class S3Error(Exception):
    """An S3 error response with an AWS error code, such as NoSuchKey, and optional additional headers.

    `status` replaces the code's usual HTTP status.
    """

    def __init__(
        self, code: str, message: str = "", headers: Sequence[tuple[str, str]] = (), status: int = 0
    ) -> None:
        super().__init__(message or code)
        self.code = code
        self.status = status or STATUS[code]
        self.headers = headers

    def document(self, request_id: str, resource: str) -> bytes:
        """Return the S3 `<Error>` element. It omits `<?xml ...?>`, which may already have been sent."""
        values = {"Code": self.code, "Message": str(self), "Resource": resource, "RequestId": request_id}
        elements = "".join(f"<{name}>{_text(value)}</{name}>" for name, value in values.items())
        return f"<Error>{elements}</Error>".encode()


def _text(value: str) -> str:
    printable = "".join(each if each.isprintable() else ascii(each)[1:-1] for each in value[:TEXT_MAX])
    return escape(printable, quote=False)


def s3_error(error: errors.DwsError) -> S3Error:
    """Convert a dws error to the matching S3 error, or to ServiceUnavailable if none matches."""
    if isinstance(error, errors.Full) and str(error).startswith("quota exceeded"):
        # Ceph's code and status. Some clients retry every 5xx status, and a retry would not help.
        return S3Error("QuotaExceeded", str(error))
    # NotAllowed is not AccessDenied: the cluster rejected the gateway's credentials, not the client's.
    return S3Error(_CODE_BY_CLUSTER_ERROR.get(type(error), "ServiceUnavailable"), str(error))
