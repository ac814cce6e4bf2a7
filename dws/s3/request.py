"""An authenticated and authorized S3 request.

An S3Request exists only if its signature is valid and its access key may read (GET and HEAD) or write (other
methods) the object that it names. Anonymous visitors therefore cannot reach private or password-protected
pages through S3. A request for a bucket needs only some grant in that bucket here: the router checks the
rest, which depends on the operation.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple
from urllib.parse import parse_qsl, unquote

from dws.httpd.exchange import Exchange, Stream
from dws.httpd.request_fields import HeaderFields
from dws.s3.authentication import Authenticated
from dws.s3.bodies import Body, UploadLimits
from dws.s3.checksums import BodyCheck
from dws.s3.errors import S3Error
from dws.s3.signatures import joined
from dws.s3.version_ids import parse_id
from dws.tenancy.records import Bucket

READS: Final = ("GET", "HEAD")

_PARAMETERS_MAX: Final = 200
#: AWS's JavaScript SDK presigns uploads with the checksum of an empty body, which must be ignored.
_EMPTY_CHECKSUM: Final = ("x-amz-checksum-crc32", "AAAAAA==")

_Headers = Sequence[tuple[str, str]]


class Target(NamedTuple):
    """The parts of a request's URL. `bucket` and `key` are percent-decoded, unvalidated, and may be empty."""

    bucket: str
    key: str
    query: dict[str, str]


class S3Request:
    """A parsed S3 request. The constructor checks the sender's access to the target, or raises S3Error.

    `common` are headers for every response.
    """

    def __init__(
        self, exchange: Exchange, target: Target, sender: Authenticated, limits: UploadLimits,
        common: _Headers = (),
    ) -> None:  # fmt: skip
        self.exchange = exchange
        self.method = exchange.method
        self.bucket, self.key, self.query = target
        self.permissions, self._payload, self._chain = sender
        writes = self.method not in READS
        if self.key:
            self.permissions.check(self.bucket, self.key, writes=writes)
        elif self.bucket or writes:
            # A PUT may be a CreateBucket of an existing bucket, which changes nothing.
            self.permissions.check_part_of(self.bucket, writes=writes and self.method != "PUT")
        self.headers = _effective_headers(exchange.headers, self.query)
        self._limits = limits
        self._common = common
        self._body: Body | None = None

    @property
    def settings(self) -> Bucket:
        """The settings of the request's bucket when the request began."""
        return self.permissions.settings_of(self.bucket)

    @property
    def version(self) -> int:
        """The version that the `versionId` parameter names, or LATEST. Raises S3Error if it is invalid."""
        return parse_id(self.query.get("versionId"))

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


def target_of(exchange: Exchange) -> Target:
    """Parse the URL of an S3 request. Raises S3Error."""
    try:
        bucket, _, key = unquote(exchange.raw_path, errors="strict")[1:].partition("/")
        if not exchange.query_string:
            return Target(bucket, key, {})
        pairs = parse_qsl(
            exchange.query_string, keep_blank_values=True, errors="strict", max_num_fields=_PARAMETERS_MAX
        )
    except UnicodeDecodeError:
        raise S3Error("InvalidURI", "the path or the query is not valid UTF-8") from None
    except ValueError:
        raise S3Error("InvalidURI", f"too many query parameters (limit: {_PARAMETERS_MAX})") from None
    if len(query := dict(pairs)) < len(pairs):
        raise S3Error("InvalidArgument", "the query string contains a duplicate parameter")
    return Target(bucket, key, query)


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
