"""Requests to one S3 bucket through botocore, with timeouts, bounded retries and explained errors.

`_diagnose` finds the cause of a failed request, `Retrier` repeats the request if that cause is transient, and
`S3Client` sends it.
"""

import base64
import hashlib
import os
import random
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from http import HTTPStatus
from math import inf
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from botocore import exceptions
from botocore.client import BaseClient
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from botocore.parsers import ResponseParserError
from botocore.session import Session
from urllib3.exceptions import HTTPError

from dws.backup.stores.interface import FULL_REMEDY, StoreDenied, StoreError, StoreFull, StoreUnavailable
from dws.backup.stores.s3_access import S3Access
from dws.errors import ConfigError, DwsError, IntegrityError
from dws.runtime.background import in_background
from dws.runtime.files.memory_file import secret_path

#: Everything that a request can raise. botocore lets some of urllib3's errors through while it reads a body.
REQUEST_ERRORS: Final = (BotoCoreError, ClientError, ResponseParserError, HTTPError, OSError)
_MAX_DETAIL_LENGTH: Final = 400

#: A request or a response, as botocore represents it.
Document: TypeAlias = dict[str, Any]
_Result = TypeVar("_Result")

_MAX_CONNECTIONS: Final = 16
_READ_BYTES: Final = 256 << 10
#: While a request waits for throttling to end, its delay doubles only this often.
_THROTTLED_DOUBLINGS: Final = 4
#: No backup is possible without these operations. If one gets no response, the whole store counts as down.
_ESSENTIAL: Final = ("list_objects_v2", "put_object")
#: A backup does not depend on the bucket's settings, so a command does not wait long for them.
_ATTEMPTS_MAX: Final = dict.fromkeys(
    ("get_object_lock_configuration", "get_bucket_versioning", "get_bucket_lifecycle_configuration"), 5
)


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
_THROTTLED: Final = _transient("the store is throttling requests; try again later")
_SLOW: Final = _transient("the store is too slow, and the request timed out")
_BROKEN: Final = _transient("the connection to the store broke, or damaged the data")
_FAILING: Final = _transient("the store is unavailable, or has an internal error")
_UNREACHABLE: Final = _transient("the store is unreachable; check AWS_ENDPOINT_URL and the network")
_UNTRUSTED: Final = Cause("the store's TLS certificate is not valid; for a private CA, set AWS_CA_BUNDLE")
_NO_TLS: Final = Cause("the store does not use TLS on this port; check the scheme of AWS_ENDPOINT_URL")
_NOT_S3: Final = Cause("the response is not from an S3 API; check the scheme and port of AWS_ENDPOINT_URL")
_EXPIRED: Final = Cause("the credentials have expired; replace them")
_DENIED: Final = Cause("access is denied; check the permissions of the credentials", error_type=StoreDenied)
_UNSUPPORTED: Final = Cause("the store or the bucket lacks this feature", error_type=NotSupported)
_REFUSED: Final = Cause("the store refused the request")

_CODES: Final = {
    _FULL: "QuotaExceeded InsufficientStorage XMinioStorageFull XMinioAdminBucketQuotaExceeded",
    _THROTTLED: "SlowDown SlowDownRead Throttling TooManyRequests RequestLimitExceeded",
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
    429: _THROTTLED,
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


def _diagnose(error: Exception, operation: str = "") -> tuple[Cause, str]:
    """Return the cause of one of the REQUEST_ERRORS, and the store's or the library's message on one line."""
    if isinstance(error, ClientError):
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
    if not isinstance(cause := error.__cause__, ClientError):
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
        return _UNREACHABLE
    return _SLOW if isinstance(error, TimeoutError) or "timed out" in detail else _BROKEN


class RetryPolicy(NamedTuple):
    """The limits of one request. The delay between its attempts doubles each time."""

    attempts: int = 8
    first_delay_s: float = 0.25
    #: An attempt fails if the store is silent for this long.
    timeout_s: float = 30.0
    #: No attempt starts later than this after the first failure.
    retry_for_s: float = 30.0
    #: A download that still makes progress fails after this long.
    download_s: float = 1800.0
    #: For this long, a throttled request is repeated without using up its attempts.
    throttled_for_s: float = 0.0

    @property
    def give_up_s(self) -> float:
        """About how long a request to a silent store takes to fail."""
        return self.timeout_s + self.retry_for_s


class Retrier:
    """Repeats the failed requests to one store, and explains the last failure. It is thread-safe."""

    def __init__(self) -> None:
        self.succeeded_at = -inf
        self._closed = threading.Event()
        self._outage = (-inf, "")
        """Until when requests fail at once, and why. Otherwise each cleanup step would wait as long again."""

    def run(
        self, policy: RetryPolicy, failure: str, operation: str, attempt: Callable[[], _Result]
    ) -> _Result:
        """Return the result of `attempt`. An error's message starts with `failure`."""
        attempts, throttles, deadline, started_at = 0, 0, inf, time.monotonic()
        attempts_max = min(policy.attempts, _ATTEMPTS_MAX.get(operation, inf))
        while time.monotonic() >= self._outage[0]:
            try:
                response = attempt()
            except REQUEST_ERRORS as error:
                cause, detail = _diagnose(error, operation)
                delay_s = policy.first_delay_s * random.uniform(0.5, 1)
                if cause is _THROTTLED and time.monotonic() < started_at + policy.throttled_for_s:
                    delay_s *= 2 ** min(throttles, _THROTTLED_DOUBLINGS)
                    throttles += 1
                    is_last = False
                else:
                    delay_s *= 2**attempts
                    attempts += 1
                    deadline = min(deadline, time.monotonic() + policy.retry_for_s)
                    is_last = attempts >= attempts_max or time.monotonic() + delay_s > deadline
                if cause.is_transient and not is_last and not self._closed.wait(delay_s):
                    continue
                is_silent = cause.is_transient and not isinstance(error, ClientError)
                if is_silent and operation in _ESSENTIAL and self.succeeded_at < started_at:
                    self._outage = (time.monotonic() + policy.give_up_s, f"{cause.text} ({detail})")
                tried = f" after {attempts + throttles} attempts" if attempts > 1 else ""
                raise cause.error_type(f"{failure}{tried}: {cause.text} ({detail})") from error
            self.succeeded_at = time.monotonic()
            return response
        raise StoreUnavailable(f"{failure}: {self._outage[1]}")

    def close(self) -> None:
        """End the retries of all threads."""
        self._closed.set()


class S3Client:
    """A thread-safe client of one bucket. It ignores this host's `AWS_` variables and profiles."""

    def __init__(self, bucket: str, access: S3Access, policy: RetryPolicy) -> None:
        self._bucket = bucket
        self._store_name = access.endpoint or "Amazon S3"
        self._policy = policy
        self._retrier = Retrier()
        with ExitStack() as stack:
            ca_file = stack.enter_context(secret_path(access.ca_pem.encode())) if access.ca_pem else None
            self._client = stack.enter_context(closing(_create_client(access, ca_file, policy.timeout_s)))
            self._resources = stack.pop_all()

    def call(self, action: str, operation: str, **parameters: object) -> Document:
        """Run an idempotent operation of botocore. A `Body` in the response is returned as bytes.

        `action` completes the error message "cannot …".
        """
        failure = f"cannot {action} at {self._store_name}"
        attempt = partial(self._attempt, operation, parameters)
        request = partial(self._retrier.run, self._policy, failure, operation, attempt)
        if self._retrier.succeeded_at > -inf or not operation.startswith("list_"):
            return request()
        # Each command starts with a listing. It gets an overall limit, because the socket's timeout does not
        # cover DNS, and applies to each of the store's addresses in turn.
        limit_s = self._policy.give_up_s
        try:
            return in_background(request, "backup store").result(limit_s)
        except TimeoutError:
            raise StoreUnavailable(f"{failure}: {_UNREACHABLE.text} (no response in {limit_s:g} s)") from None

    def close(self) -> None:
        """Close the connections, and end the retries of other threads."""
        self._retrier.close()
        self._resources.close()

    def _attempt(self, operation: str, parameters: Document) -> Document:
        try:
            response: Document = getattr(self._client, operation)(Bucket=self._bucket, **parameters)
        except ClientError as error:
            status = error.response["ResponseMetadata"]["HTTPStatusCode"]
            if "Range" in parameters and status == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
                return {"Body": b""}
            raise
        except ValueError as error:  # botocore does not wrap the error for a malformed number or date
            raise ResponseParserError(str(error)) from error
        # botocore would take any well-formed web page for an empty listing.
        if operation.startswith("list_") and "IsTruncated" not in response:
            raise ResponseParserError("the response is not a listing")
        # A bulk deletion reports its failures in a successful response.
        for failure in response.get("Errors", ()):
            if failure.get("Code") != "NoSuchKey":
                raise ClientError({"Error": failure}, operation)
        if "Body" in response:
            response["Body"] = self._download(response)
        return response

    def _download(self, response: Document) -> bytes:
        deadline = time.monotonic() + self._policy.download_s
        chunks = []
        with closing(response["Body"]) as body:
            while chunk := body.read(_READ_BYTES):
                chunks.append(chunk)
                if time.monotonic() > deadline:
                    raise TimeoutError(f"the download took more than {self._policy.download_s:g} s")
        return b"".join(chunks)


def content_md5(data: bytes) -> str:
    """Return a Content-MD5 header. Object Lock needs a checksum, and every store accepts this one."""
    return base64.b64encode(hashlib.md5(data, usedforsecurity=False).digest()).decode()


def _create_client(access: S3Access, ca_file: str | None, timeout_s: float) -> BaseClient:
    # Each setting gets its default and no variable. AWS_DEFAULTS_MODE could query instance metadata.
    settings = {name: (None, None, it[2], it[3]) for name, it in Session.SESSION_VARIABLES.items()}
    settings["config_file"] = settings["credentials_file"] = (None, None, os.devnull, None)
    config = Config(
        signature_version="s3v4",
        connect_timeout=timeout_s,
        read_timeout=timeout_s,
        # botocore's own retries do not cover the body of a download.
        retries={"mode": "standard", "total_max_attempts": 1},
        max_pool_connections=_MAX_CONNECTIONS,
        ignore_configured_endpoint_urls=True,
        # The signature covers Content-MD5, and backups are authenticated, so one hash of a body is enough.
        request_checksum_calculation="when_required",
        response_checksum_validation="when_required",
        s3={"addressing_style": "path" if access.endpoint else "auto", "payload_signing_enabled": False},
    )
    try:
        client = Session(session_vars=settings).create_client(
            "s3",
            region_name=access.region,
            endpoint_url=access.endpoint or None,
            verify=ca_file or True,
            aws_access_key_id=access.access_key_id,
            aws_secret_access_key=access.secret_access_key,
            aws_session_token=access.session_token or None,
            config=config,
        )
    except (BotoCoreError, ValueError) as error:
        raise ConfigError(f"AWS_ENDPOINT_URL or AWS_REGION is invalid: {error}") from error
    for operation in ("DeleteObjects", "PutObjectRetention"):
        client.meta.events.register_last(f"before-call.s3.{operation}", _use_content_md5)
    return client


def _use_content_md5(params: Document, **_: object) -> None:
    """Replace botocore's CRC32 checksum of a request, which older stores refuse."""
    params["context"].pop("checksum", None)
    params["headers"]["Content-MD5"] = content_md5(params["body"])
