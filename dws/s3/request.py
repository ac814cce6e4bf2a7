"""An authenticated and authorized S3 request.

An S3Request exists only if its signature is valid and its access key may read the bucket (GET and HEAD) or
write to it (other methods). Anonymous visitors therefore cannot reach private or password-protected pages
through S3. If the cluster has no authentication keys, every signature is accepted.
"""

import math
from collections.abc import Sequence
from typing import Final
from urllib.parse import parse_qsl, unquote

from dws.auth.keys import Secret
from dws.httpd.exchange import Exchange, Stream
from dws.httpd.request_fields import HeaderFields
from dws.s3 import access_keys
from dws.s3.access_keys import EVERY_BUCKET, Rights
from dws.s3.bodies import Body, UploadLimits
from dws.s3.checksums import BodyCheck
from dws.s3.errors import S3Error
from dws.s3.signatures import SignatureChain, joined, signature_of

READS: Final = ("GET", "HEAD")

_WITHOUT_KEYS: Final = Rights((EVERY_BUCKET,), (), math.inf)
_PARAMETERS_MAX: Final = 200
#: AWS's JavaScript SDK presigns uploads with the checksum of an empty body, which must be ignored.
_EMPTY_CHECKSUM: Final = ("x-amz-checksum-crc32", "AAAAAA==")

_Headers = Sequence[tuple[str, str]]


class S3Request:
    """A parsed S3 request. The constructor verifies the signature and bucket access, or raises S3Error.

    `secrets` are the cluster secrets that sign access keys, or None if authentication is off. `common` are
    headers for every response. The attributes `bucket` and `key` are percent-decoded, unvalidated, maybe
    empty.
    """

    def __init__(
        self, exchange: Exchange, secrets: tuple[Secret, ...] | None, now: float, limits: UploadLimits,
        common: _Headers = (),
    ) -> None:  # fmt: skip
        self.exchange = exchange
        self.method = exchange.method
        self.bucket, self.key, self.query = _target(exchange)
        signature = signature_of(self.query, exchange.headers, now)
        self._rights, self._chain = _WITHOUT_KEYS, None
        if secrets is not None:
            self._rights, secret_key = access_keys.check(signature.access_key, secrets, now)
            self._chain = SignatureChain(signature, secret_key)
            self._chain.check_head(self.method, exchange.raw_path, self.query, exchange.headers)
        if self.method not in READS:
            if not self._rights.may_write(self.bucket):
                raise S3Error("AccessDenied", f"the access key may not write to the bucket {self.bucket!r}")
        elif self.bucket or self.key:
            self.check_read(self.bucket)
        self.headers = _effective_headers(exchange.headers, self.query)
        self._payload = signature.payload
        self._limits = limits
        self._common = common
        self._body: Body | None = None

    def may_read(self, bucket: str) -> bool:
        return self._rights.may_read(bucket)

    def check_read(self, bucket: str) -> None:
        if not self._rights.may_read(bucket):
            raise S3Error("AccessDenied", f"the access key may not read the bucket {bucket!r}")

    @property
    def body(self) -> Body:
        if self._body is None:
            lists_parts = self.method == "POST" and "uploadId" in self.query
            check = BodyCheck(self.headers, self._payload, self._chain, is_object=not lists_parts)
            self._body = Body(self.exchange, check, self._limits)
        return self._body

    def respond(self, status: int, headers: _Headers = (), body: bytes = b"") -> None:
        self.exchange.response_bytes(status, [*headers, *self._common], body)

    def response_stream(self, status: int, headers: _Headers) -> Stream:
        return self.exchange.response_stream(status, [*headers, *self._common])

    def close(self) -> None:
        if self._body is not None:
            self._body.close()


def _target(exchange: Exchange) -> tuple[str, str, dict[str, str]]:
    try:
        bucket, _, key = unquote(exchange.raw_path, errors="strict")[1:].partition("/")
        if not exchange.query_string:
            return bucket, key, {}
        pairs = parse_qsl(
            exchange.query_string, keep_blank_values=True, errors="strict", max_num_fields=_PARAMETERS_MAX
        )
    except UnicodeDecodeError:
        raise S3Error("InvalidURI", "the path or the query is not valid UTF-8") from None
    except ValueError:
        raise S3Error("InvalidURI", f"too many query parameters (limit: {_PARAMETERS_MAX})") from None
    if len(query := dict(pairs)) < len(pairs):
        raise S3Error("InvalidArgument", "the query string contains a duplicate parameter")
    return bucket, key, query


def _effective_headers(fields: HeaderFields, query: dict[str, str]) -> HeaderFields:
    """Return the request headers, plus those in a presigned URL's query, minus the `aws-chunked` encoding."""
    fields = joined(fields)
    for name, value in query.items():
        if name.lower().startswith(("x-amz-", "if-", "content-md5")) and (name, value) != _EMPTY_CHECKSUM:
            if not (name.isascii() and (name + value).isprintable()):
                raise S3Error("InvalidArgument", f"{name} contains a character not allowed in a header")
            fields.setdefault(name.lower(), value.encode().decode("latin-1"))
    if "aws-chunked" in fields.get("content-encoding", ""):
        codings = map(str.strip, fields.pop("content-encoding").split(","))
        if others := ", ".join(coding for coding in codings if coding not in ("aws-chunked", "")):
            fields["content-encoding"] = others
    return fields
