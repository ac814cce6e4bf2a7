"""AWS Signature Version 4, in the Authorization header or in the query string.

A valid signature covers the method, path, query, Host and every x-amz-* header, so a presigned upload cannot
be turned into a copy. Any region is accepted. Errors never reveal the correct signature.
"""

import hmac
import re
from collections.abc import Mapping
from datetime import UTC, datetime
from functools import lru_cache
from hashlib import sha256
from typing import Final
from urllib.parse import quote, unquote_to_bytes

from msgspec import Struct

from dws.httpd.request_fields import HeaderFields
from dws.s3.errors import S3Error

UNSIGNED_PAYLOAD: Final = "UNSIGNED-PAYLOAD"
PAYLOAD_FIELD: Final = "x-amz-content-sha256"

_ALGORITHM: Final = "AWS4-HMAC-SHA256"
_EMPTY_SHA256: Final = sha256().hexdigest()
_SKEW_S: Final = 900
_PRESIGNED_MAX_S: Final = 7 * 86_400
_AUTHORIZATION: Final = re.compile(
    _ALGORITHM + r" +Credential=([^, ]+)[, ]+SignedHeaders=([^, ]+)[, ]+Signature=([^, ]+)"
)
_CREDENTIAL: Final = re.compile(r"([!-~]+?)/([0-9]{8}/[\w.-]{0,64}/s3/aws4_request)", re.ASCII)
_NAMES: Final = re.compile(r"[!-~]+")
_PLAIN_PATH: Final = re.compile(r"[\w/.~-]*", re.ASCII)
_SPACES: Final = re.compile(r"[ \t]+")
_CACHE_SIZE: Final = 1024


class Signature(Struct, frozen=True):
    """The fields of an S3 request's AWS Signature Version 4, parsed but not yet verified."""

    access_key: str
    scope: str
    date: str
    # The names of the signed headers, separated by semicolons.
    names: str
    # The body's SHA-256, or a placeholder such as UNSIGNED-PAYLOAD.
    payload: str
    value: str


class SignatureChain:
    """Verifies a request's signature, then the chained signatures of its body chunks. Raises S3Error."""

    def __init__(self, signature: Signature, secret_key: str) -> None:
        self._keyed = _keyed(secret_key, signature.scope)
        self._first = signature
        self._last = signature.value

    def check_head(self, method: str, raw_path: str, query: Mapping[str, str], fields: HeaderFields) -> None:
        first = self._first
        rest = f"{_canonical_query(query)}\n{_canonical_fields(first.names, fields)}\n{first.names}"
        # Some clients sign the path as they send it, others as AWS would have encoded it.
        paths = (
            [raw_path] if _PLAIN_PATH.fullmatch(raw_path) else [raw_path, quote(unquote_to_bytes(raw_path))]
        )
        for path in paths:
            canonical = f"{method}\n{path}\n{rest}\n{first.payload}".encode("latin-1", "replace")
            if self._is_valid("", sha256(canonical).hexdigest(), first.value):
                return
        raise S3Error(
            "SignatureDoesNotMatch",
            "the secret key is wrong, or the request was changed after it was signed, for example by a proxy"
            " that rewrites Host or the path",
        )

    def check_chunk(self, sha256_hex: str, given: str) -> None:
        self._check_next("-PAYLOAD", f"{_EMPTY_SHA256}\n{sha256_hex}", given)

    def check_trailer(self, sha256_hex: str, given: str) -> None:
        self._check_next("-TRAILER", sha256_hex, given)

    def _check_next(self, kind: str, hashes: str, given: str) -> None:
        if not self._is_valid(kind, f"{self._last}\n{hashes}", given):
            raise S3Error("SignatureDoesNotMatch", "the body was changed after it was signed")
        self._last = given

    def _is_valid(self, kind: str, hashes: str, given: str) -> bool:
        keyed = self._keyed.copy()
        keyed.update(f"{_ALGORITHM}{kind}\n{self._first.date}\n{self._first.scope}\n{hashes}".encode())
        return given.isascii() and hmac.compare_digest(keyed.hexdigest(), given)


def signature_of(query: Mapping[str, str], fields: HeaderFields, now: float) -> Signature:
    """Parse a request's signature. Raises S3Error if it is missing, malformed, expired or not yet valid."""
    in_header = fields.get_all("authorization")
    if len(in_header) + ("X-Amz-Signature" in query) > 1:
        raise S3Error("InvalidArgument", "the request has more than one signature")
    if in_header and in_header[0].startswith(_ALGORITHM):
        return _parse_header(in_header[0], fields, now)
    if "X-Amz-Signature" in query:
        return _parse_query(query, fields, now)
    if in_header or "Signature" in query:
        # This is AWS's exact wording, which s3cmd recognizes and retries with version 4.
        text = f"The authorization mechanism you have provided is not supported. Please use {_ALGORITHM}."
        hint = "" if in_header else ' In boto3 or the aws CLI, set the region to "dws" to get that version.'
        raise S3Error("InvalidRequest", text + hint)
    raise S3Error(
        "AccessDenied",
        "the request is not signed. Create an access key with `dws access-key create`; a cluster without"
        " authentication keys accepts any access key. For anonymous reads, use the HTTP gateway",
    )


def _parse_header(authorization: str, fields: HeaderFields, now: float) -> Signature:
    malformed = "AuthorizationHeaderMalformed"
    if (match := _AUTHORIZATION.fullmatch(authorization)) is None:
        raise S3Error(malformed, "Authorization must contain Credential, SignedHeaders and Signature")
    credential, names, value = match.groups()
    date = fields.get("x-amz-date", "")
    if abs(skew_s := now - _seconds(date)) > _SKEW_S:
        text = f"the request time differs from the server time by {abs(skew_s):,.0f} s (limit: {_SKEW_S} s)"
        raise S3Error("RequestTimeTooSkewed", text)
    return _signature(malformed, credential, date, names, fields.get(PAYLOAD_FIELD, _EMPTY_SHA256), value)


def _parse_query(query: Mapping[str, str], fields: HeaderFields, now: float) -> Signature:
    malformed = "AuthorizationQueryParametersError"
    algorithm, credential, date, expires, names, value = (
        query.get(f"X-Amz-{name}", "")
        for name in ("Algorithm", "Credential", "Date", "Expires", "SignedHeaders", "Signature")
    )
    if algorithm != _ALGORITHM:
        raise S3Error(malformed, f"X-Amz-Algorithm must be {_ALGORITHM}")
    if not (expires.isdecimal() and len(expires) < 10 and int(expires) <= _PRESIGNED_MAX_S):
        raise S3Error(malformed, f"X-Amz-Expires must be from 0 to {_PRESIGNED_MAX_S} seconds (one week)")
    age_s = now - _seconds(date)
    if not -_SKEW_S <= age_s <= int(expires):
        raise S3Error("AccessDenied", "Request has expired" if age_s > 0 else "Request is not valid yet")
    payload = fields.get(PAYLOAD_FIELD) if PAYLOAD_FIELD in names else query.get("X-Amz-Content-Sha256")
    return _signature(malformed, credential, date, names, payload or UNSIGNED_PAYLOAD, value)


def _signature(malformed: str, credential: str, date: str, names: str, payload: str, value: str) -> Signature:
    match = _CREDENTIAL.fullmatch(credential)
    if match is None or match[2][:8] != date[:8]:
        raise S3Error(malformed, f"the credential must be ACCESS_KEY/{date[:8]}/REGION/s3/aws4_request")
    if not _NAMES.fullmatch(names):
        raise S3Error(malformed, "SignedHeaders must be a semicolon-separated list of header names")
    return Signature(match[1], match[2], date, names, payload, value)


@lru_cache(_CACHE_SIZE)
def _seconds(date: str) -> float:
    try:
        return datetime.strptime(date, "%Y%m%dT%H%M%SZ").replace(tzinfo=UTC).timestamp()
    except ValueError:
        raise S3Error("AccessDenied", "X-Amz-Date must be a time such as 20260131T235959Z") from None


@lru_cache(_CACHE_SIZE)
def _keyed(secret_key: str, scope: str) -> hmac.HMAC:
    """Return a cached HMAC initialized with the signing key. Callers must copy it before use."""
    key = f"AWS4{secret_key}".encode()
    for part in scope.split("/"):
        key = hmac.digest(key, part.encode(), "sha256")
    return hmac.new(key, digestmod="sha256")


def _canonical_query(query: Mapping[str, str]) -> str:
    if not query:
        return ""
    pairs = sorted((quote(name, safe=""), quote(value, safe="")) for name, value in query.items())
    return "&".join(f"{name}={value}" for name, value in pairs if name != "X-Amz-Signature")


def _canonical_fields(names: str, fields: HeaderFields) -> str:
    # Deduplicate the names. Otherwise a request could multiply the work by listing a long header many times.
    signed = dict.fromkeys(names.split(";"))
    for name in fields:
        if name not in signed and (name == "host" or name.startswith("x-amz-")) and name != PAYLOAD_FIELD:
            raise S3Error("AccessDenied", f"the header {name} is not signed")
    values = joined(fields)
    lines = "".join([f"{name}:{values.get(name, '')}\n" for name in signed])
    return _SPACES.sub(" ", lines) if "  " in lines or "\t" in lines else lines


def joined(fields: HeaderFields) -> HeaderFields:
    """Return the headers with repeated values joined by commas, which is the form that is signed."""
    if not fields.repeated:
        return fields
    single = HeaderFields(fields)
    for name, value in fields.repeated:
        single[name] += f",{value}"
    return single
