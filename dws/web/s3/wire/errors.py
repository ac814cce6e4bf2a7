"""S3 errors: a code for clients, its HTTP status, and a human-readable message.

Transient errors use 503, which every client retries. Error documents are always well-formed XML.
"""

from collections.abc import Sequence
from html import escape
from typing import Final

from dws.errors import DwsError
from dws.primitives.printable import printable
from dws.protocol.error_table import report_of
from dws.protocol.limits import TEXT_MAX

_CODES: Final = {
    400: """AuthorizationHeaderMalformed AuthorizationQueryParametersError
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


class S3Error(Exception):
    """An S3 error response with an AWS error code, such as NoSuchKey, and optional additional headers.

    `status` replaces the code's usual HTTP status, and `reason` replaces the message in the logs.
    """

    def __init__(
        self, code: str, message: str = "", headers: Sequence[tuple[str, str]] = (), status: int = 0,
        *, reason: str = "",
    ) -> None:  # fmt: skip
        super().__init__(message or code)
        self.code = code
        self.status = status or STATUS[code]
        self.headers = headers
        self.reason = reason or str(self)

    def document(self, request_id: str = "", resource: str = "") -> bytes:
        """Return the S3 `<Error>` element. It omits `<?xml ...?>`, which may already have been sent."""
        values = {"Code": self.code, "Message": str(self), "Resource": resource, "RequestId": request_id}
        elements = "".join(f"<{name}>{_text(value)}</{name}>" for name, value in values.items())
        return f"<Error>{elements}</Error>".encode()


def _text(value: str) -> str:
    return escape(printable(value[:TEXT_MAX]), quote=False)


def s3_error(error: DwsError) -> S3Error:
    """Convert a dws error to the matching S3 error."""
    return S3Error(report_of(error).s3_code, str(error))
