"""Errors as S3 tells them: a code that clients act on, its status, and a message for people.

What passes by itself has a 503, which every client tries again. Whatever a message quotes, its document is
well-formed XML.
"""

from collections.abc import Sequence
from html import escape
from typing import Final

from dws import errors
from dws.limits import TEXT_MAX

_CODES: Final = {
    400: """AuthorizationHeaderMalformed AuthorizationQueryParametersError BadDigest EntityTooLarge
        IncompleteBody InvalidArgument InvalidBucketName InvalidDigest InvalidPart InvalidPartOrder
        InvalidRequest InvalidURI KeyTooLongError MalformedTrailerError MalformedXML MaxMessageLengthExceeded
        MetadataTooLarge RequestTimeout XAmzContentSHA256Mismatch""",
    403: "AccessDenied InvalidAccessKeyId RequestTimeTooSkewed SignatureDoesNotMatch",
    404: """NoSuchBucket NoSuchBucketPolicy NoSuchCORSConfiguration NoSuchKey NoSuchLifecycleConfiguration
        NoSuchPublicAccessBlockConfiguration NoSuchTagSet NoSuchUpload NoSuchVersion
        NoSuchWebsiteConfiguration ObjectLockConfigurationNotFoundError OwnershipControlsNotFoundError
        ReplicationConfigurationNotFoundError ServerSideEncryptionConfigurationNotFoundError""",
    405: "MethodNotAllowed",
    409: "BucketNotEmpty ConditionalRequestConflict",
    411: "MissingContentLength",
    412: "PreconditionFailed",
    416: "InvalidPartNumber InvalidRange",
    500: "InternalError",
    501: "NotImplemented",
    503: "ServiceUnavailable SlowDown",
    507: "InsufficientStorage",
}
STATUS: Final = {code: status for status, codes in _CODES.items() for code in codes.split()}

_OF_THE_CLUSTER: Final[dict[type[errors.DwsError], str]] = {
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
    """code: one of STATUS. headers: more fields of the answer."""

    def __init__(self, code: str, message: str = "", headers: Sequence[tuple[str, str]] = ()) -> None:
        super().__init__(message or code)
        self.code = code
        self.status = STATUS[code]
        self.headers = headers

    def document(self) -> bytes:
        """Without a declaration: an answer that fails late has sent that already."""
        shown = "".join(each if each.isprintable() else ascii(each)[1:-1] for each in str(self)[:TEXT_MAX])
        message = escape(shown, quote=False)
        return f"<Error><Code>{self.code}</Code><Message>{message}</Message></Error>".encode()


def s3_error(error: errors.DwsError) -> S3Error:
    """NotAllowed is no AccessDenied: it is about the door's own key, and not the client's."""
    return S3Error(_OF_THE_CLUSTER.get(type(error), "ServiceUnavailable"), str(error))
