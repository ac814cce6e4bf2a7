"""The causes of failed requests to an S3 store, and which of them are worth a retry."""

from functools import partial
from typing import Final, NamedTuple

from botocore import exceptions
from botocore.parsers import ResponseParserError
from urllib3.exceptions import HTTPError

from dws.backup.stores.interface import FULL_REMEDY, StoreDenied, StoreError, StoreFull, StoreUnavailable
from dws.errors import DwsError, IntegrityError

#: Everything that a request can raise. botocore lets some of urllib3's errors through while it reads a body.
REQUEST_ERRORS: Final = (
    exceptions.BotoCoreError,
    exceptions.ClientError,
    ResponseParserError,
    HTTPError,
    OSError,
)
_MAX_DETAIL_LENGTH: Final = 400


class NotSupported(StoreError):
    """The store lacks a feature, or the bucket does not use it."""


class NoSuchSetting(NotSupported):
    """The store has a feature, but the bucket does not use it."""


class Cause(NamedTuple):
    """An explanation for the user, and the exception that carries it."""

    text: str
    is_transient: bool = False
    error_type: type[DwsError] = StoreError


_transient: Final = partial(Cause, is_transient=True, error_type=StoreUnavailable)

_FULL: Final = Cause(
    f"the store is full, or a quota is used up; {FULL_REMEDY}"
    ", and in a bucket with versioning also expire the noncurrent versions",
    error_type=StoreFull,
)
_RAISE_CAP: Final = "raise the cap in the store's account, or wait until it is reset"
_DOWNLOAD_CAP: Final = Cause(f"the cap on downloads is reached; {_RAISE_CAP}", error_type=StoreUnavailable)
_REQUEST_CAP: Final = Cause(f"the cap on requests is reached; {_RAISE_CAP}", error_type=StoreUnavailable)
THROTTLED: Final = _transient("the store is throttling requests; try again later")
_SLOW: Final = _transient("the store is too slow, and the request timed out")
_BROKEN: Final = _transient("the connection to the store broke, or damaged the data")
_FAILING: Final = _transient("the store is unavailable, or has an internal error")
UNREACHABLE: Final = _transient("the store is unreachable; check AWS_ENDPOINT_URL and the network")
_UNTRUSTED: Final = Cause("the store's TLS certificate is not valid; for a private CA, set AWS_CA_BUNDLE")
_NO_TLS: Final = Cause("the store does not use TLS on this port; check the scheme of AWS_ENDPOINT_URL")
_NOT_S3: Final = Cause("the response is not from an S3 API; check the scheme and port of AWS_ENDPOINT_URL")
_EXPIRED: Final = Cause("the credentials have expired; replace them")
_DENIED: Final = Cause("access is denied; check the permissions of the credentials", error_type=StoreDenied)
_UNSUPPORTED: Final = Cause("the store or the bucket lacks this feature", error_type=NotSupported)
_REFUSED: Final = Cause("the store refused the request")

_CODES: Final = {
    _FULL: "QuotaExceeded InsufficientStorage XMinioStorageFull XMinioAdminBucketQuotaExceeded",
    THROTTLED: "SlowDown SlowDownRead Throttling TooManyRequests RequestLimitExceeded",
    _SLOW: "RequestTimeout",
    _BROKEN: "BadDigest ClientDisconnect",
    # MinIO also answers like this when its disk fills up during an upload.
    _transient("the connection to the store broke, or the store is full"): "IncompleteBody",
    _FAILING: "InternalError OperationAborted",
    _EXPIRED: "ExpiredToken TokenRefreshRequired",
    _DENIED: "AccessDenied",
    _UNSUPPORTED: "NotImplemented",
    _UNSUPPORTED._replace(error_type=NoSuchSetting): (
        "ObjectLockConfigurationNotFoundError ObjectLockConfigurationNotFound NoSuchObjectLockConfiguration"
        " NoSuchLifecycleConfiguration"
    ),
    Cause(
        "the store's account is suspended or has no subscription; check its billing, or ask the provider"
    ): ("AccountProblem AllAccessDisabled NotSignedUp NotEntitled UserSuspended UserProjectAccountProblem"),
    Cause(
        "a retention policy of the bucket forbids replacing or deleting objects; use a bucket without it"
    ): ("ObjectLockedByBucketPolicy RetentionPolicyNotMet ObjectUnderActiveHold"),
    Cause("the credentials are wrong, revoked or expired; check AWS_ACCESS_KEY_ID and AWS_ENDPOINT_URL"): (
        "InvalidAccessKeyId Unauthorized"
    ),
    Cause("the credentials are wrong; check AWS_SECRET_ACCESS_KEY"): "SignatureDoesNotMatch",
    Cause("the credentials are wrong or expired; check AWS_SESSION_TOKEN"): "InvalidToken InvalidTokenId",
    Cause(
        "the clocks of this host and the store differ too much; synchronize them"
    ): "RequestTimeTooSkewed ExpiredRequest",
    Cause("the bucket does not exist; create it, or check its name and AWS_ENDPOINT_URL"): "NoSuchBucket",
    Cause("the bucket is in another region; set AWS_REGION"): (
        "AuthorizationHeaderMalformed PermanentRedirect InvalidRegion IllegalLocationConstraintException"
    ),
    Cause("the object is archived; restore it in the store to a storage class with instant access"): (
        "InvalidObjectState"
    ),
    Cause("the object is missing", error_type=IntegrityError): "NoSuchKey NoSuchVersion",
}
_BY_CODE: Final = {code: cause for cause, codes in _CODES.items() for code in codes.split()}
_BY_STATUS: Final = {
    403: _DENIED,
    405: _UNSUPPORTED,
    408: _SLOW,
    413: Cause("the upload is too large for the store or its proxy; raise the limit on request bodies"),
    429: THROTTLED,
    501: _UNSUPPORTED,
    504: _SLOW,
    507: _FULL,
}
_PERMISSIONS: Final = {
    "list_objects_v2": "s3:ListBucket",
    "list_object_versions": "s3:ListBucketVersions",
    "get_object": "s3:GetObject (s3:GetObjectVersion for versions)",
    "get_object_tagging": "s3:GetObjectTagging (s3:GetObjectVersionTagging for versions)",
    "get_object_retention": "s3:GetObjectRetention",
    "get_object_legal_hold": "s3:GetObjectLegalHold",
    "list_buckets": "s3:ListAllMyBuckets",
    "put_object": "s3:PutObject",
    "delete_object": "s3:DeleteObject",
    "delete_objects": "s3:DeleteObject",
    "get_object_lock_configuration": "s3:GetBucketObjectLockConfiguration",
    "put_object_retention": "s3:PutObjectRetention and s3:GetObjectRetention",
}


def diagnose(error: Exception, operation: str = "") -> tuple[Cause, str]:
    """Return the cause of one of the REQUEST_ERRORS, and the store's or the library's message on one line."""
    if isinstance(error, exceptions.ClientError):
        fields = error.response.get("Error", {})
        status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
        code, message = fields.get("Code") or str(status), fields.get("Message") or "no message"
        detail = f"{code}: {message}"
        cause = _for_operation(_cause_of_response(status, code, message.lower()), operation, detail.lower())
    else:
        detail = str(getattr(error, "kwargs", {}).get("error", error))
        cause = _cause_without_response(error, detail)
    return cause, "".join(it if it.isprintable() else " " for it in detail[:_MAX_DETAIL_LENGTH])


def refusal_behind(error: DwsError) -> tuple[int, str]:
    """Return the HTTP status and the S3 error code that caused `error`, or 0 and "" without a response."""
    if not isinstance(cause := error.__cause__, exceptions.ClientError):
        return 0, ""
    return cause.response["ResponseMetadata"]["HTTPStatusCode"], cause.response["Error"]["Code"]


def _cause_of_response(status: int, code: str, message: str) -> Cause:
    cause = _BY_CODE.get(code) or _BY_STATUS.get(status)
    if cause is _DENIED:
        # Some stores name these causes only in the message, as Garage does for a quota.
        if "quota" in message or "cap exceeded" in message:
            return _FULL
        if "expired" in message:
            return _EXPIRED
    if cause is not None:
        return cause
    if status >= 500:
        return _FAILING
    return _NOT_S3 if code.isdigit() else _REFUSED


def _for_operation(cause: Cause, operation: str, detail: str) -> Cause:
    """Adapt a cause to the operation of botocore that failed."""
    if cause is _FULL:
        # Deleting backups helps only against a limit on stored bytes, and no such limit stops a read.
        if operation == "get_object":
            return _DOWNLOAD_CAP
        if operation.startswith(("get_", "list_")) or "transaction" in detail:
            return _REQUEST_CAP
    if cause is _DENIED and operation in _PERMISSIONS:
        return cause._replace(text=f"{cause.text}, which need {_PERMISSIONS[operation]}")
    if operation == "delete_objects" and detail.startswith("invalidargument:"):
        return _UNSUPPORTED  # Google Cloud Storage has also answered like this
    return cause


def _cause_without_response(error: Exception, detail: str) -> Cause:
    if "CERTIFICATE_VERIFY_FAILED" in detail or "doesn't match" in detail:
        return _UNTRUSTED
    if "WRONG_VERSION_NUMBER" in detail or "record layer failure" in detail:
        return _NO_TLS
    if isinstance(error, ResponseParserError):
        return _NOT_S3
    if isinstance(error, exceptions.ParamValidationError):
        return _REFUSED
    if isinstance(error, exceptions.ConnectionError) and not isinstance(error, exceptions.SSLError):
        return UNREACHABLE
    return _SLOW if isinstance(error, TimeoutError) or "timed out" in detail else _BROKEN
