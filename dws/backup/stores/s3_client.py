"""Requests to one S3 bucket through botocore, with timeouts, bounded retries and explained errors."""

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

from botocore.client import BaseClient
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from botocore.parsers import ResponseParserError
from botocore.session import Session

from dws.backup.stores.interface import StoreUnavailable
from dws.backup.stores.s3_access import S3Access
from dws.backup.stores.s3_failures import REQUEST_ERRORS, THROTTLED, UNREACHABLE, diagnose
from dws.errors import ConfigError
from dws.runtime.background import in_background
from dws.runtime.files.memory_file import secret_path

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
                cause, detail = diagnose(error, operation)
                delay_s = policy.first_delay_s * random.uniform(0.5, 1)
                if cause is THROTTLED and time.monotonic() < started_at + policy.throttled_for_s:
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
            raise StoreUnavailable(f"{failure}: {UNREACHABLE.text} (no response in {limit_s:g} s)") from None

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
