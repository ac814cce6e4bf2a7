"""An authenticated and authorized S3 request.

An S3Request exists only if its sender may read (GET and HEAD) or write (other methods) the object that it
names. A request for a bucket needs only some grant in that bucket here: the router checks the rest, which
depends on the operation.
"""

from collections.abc import Sequence
from functools import cached_property
from urllib.parse import quote

from dws.access.principal import Action
from dws.tenancy.records import Bucket
from dws.web.s3.auth.authentication import Authenticated
from dws.web.s3.wire.bodies import Body, RawBody
from dws.web.s3.wire.checksums import BodyCheck
from dws.web.s3.wire.form_parser import Form
from dws.web.s3.wire.names import normalize_key
from dws.web.s3.wire.signatures import joined
from dws.web.s3.wire.targets import Target, headers_in
from dws.web.s3.wire.version_ids import parse_id
from dws.web.server.exchange import Exchange
from dws.web.server.headers import READS
from dws.web.server.request_fields import HeaderFields


class S3Request:
    """A parsed S3 request. The constructor checks the sender's access to the target, or raises S3Error.

    Args:
        request_id: The id that the response carries in a header, and in any error document.
        form: The form of a browser upload. Its fields replace the headers, and its file is the body.
    """

    def __init__(
        self, exchange: Exchange, request_id: str, target: Target, sender: Authenticated, raw_body: RawBody,
        form: Form | None = None,
    ) -> None:  # fmt: skip
        self.exchange = exchange
        self.id = request_id
        self.method = exchange.method
        self.bucket, sent_key, self.query, self.is_virtual = target
        self.key = normalize_key(sent_key)
        self.permissions, self._payload, self._chain = sender
        self.sender, self.form = self.permissions.principal, form
        writes = self.method not in READS
        if self.key:
            self.permissions.check(Action.WRITE if writes else Action.READ, self.bucket, self.key)
        elif writes:
            # A PUT may be a CreateBucket of an existing bucket, which changes nothing.
            self.permissions.check_part_of(Action.READ if self.method == "PUT" else Action.WRITE, self.bucket)
        elif self.bucket and not self.permissions.allows_part_of(self.bucket, Action.LIST):
            self.permissions.check_part_of(Action.READ, self.bucket)
        self.headers = _effective_headers(exchange.headers, self.query) if form is None else form.headers()
        self._raw_body = raw_body

    @property
    def settings(self) -> Bucket:
        """The settings of the request's bucket when the request began."""
        return self.permissions.settings_of(self.bucket)

    @property
    def version(self) -> int | str:
        """The version that the `versionId` parameter names, or LATEST. Raises S3Error if it is invalid."""
        return parse_id(self.query.get("versionId"))

    @property
    def object_url(self) -> str:
        """The URL of the request's object, in the addressing style of the request."""
        path = self.key if self.is_virtual else f"{self.bucket}/{self.key}"
        return f"{self.exchange.scheme}://{self.exchange.headers.get('host', '')}/{quote(path)}"

    @cached_property
    def body(self) -> Body:
        is_object = not (self.method == "POST" and "uploadId" in self.query)
        check = BodyCheck(self.headers, self._payload, self._chain, is_object=is_object, decoder=self.form)
        return Body(self._raw_body, check)

    def respond(self, status: int, headers: Sequence[tuple[str, str]] = (), body: bytes = b"") -> None:
        self.exchange.response_bytes(status, [*headers], body)


def _effective_headers(fields: HeaderFields, query: dict[str, str]) -> HeaderFields:
    """Return the request headers, plus those in a presigned URL's query, minus the `aws-chunked` encoding."""
    fields = joined(fields)
    for name, value in headers_in(query).items() if query else ():
        fields.setdefault(name, value)
    if "aws-chunked" in fields.get("content-encoding", ""):
        codings = map(str.strip, fields.pop("content-encoding").split(","))
        if others := ", ".join(coding for coding in codings if coding not in ("aws-chunked", "")):
            fields["content-encoding"] = others
    return fields
