"""Signed requests for one bucket of an S3 server."""

import time
from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import sha256
from typing import Final
from urllib.parse import parse_qsl, urlsplit

from dws.access.sigv4 import ALGORITHM, DATE_FORMAT, canonical_query, request_hash, signing_key
from loadgen.bench.checked_requests import Request, head, send

NAME: Final = "bench"


@dataclass(frozen=True)
class Bucket:
    """A bucket and an access key. The target of a request is an object's key, a query, or both."""

    url: str
    access_key: str
    secret_key: str
    name: str = NAME

    def head_of(
        self, method: str, target: str, size_bytes: int, headers: Mapping[str, str] | None = None
    ) -> bytes:
        """Return a request without its body. The body is unsigned, unless `headers` has its hash."""
        key, _, parameters = target.partition("?")
        path, query = f"/{self.name}/{key}", canonical_query(dict(parse_qsl(parameters, True)))
        date = time.strftime(DATE_FORMAT, time.gmtime())
        fields = {"host": urlsplit(self.url).netloc, "x-amz-date": date}
        fields |= {"x-amz-content-sha256": "UNSIGNED-PAYLOAD", **(headers or {})}
        names, scope = ";".join(sorted(fields)), f"{date[:8]}/us-east-1/s3/aws4_request"
        hashed = request_hash(method, path, query, names, fields, fields["x-amz-content-sha256"])
        fields["authorization"] = (
            f"{ALGORITHM} Credential={self.access_key}/{scope}, SignedHeaders={names}, "
            f"Signature={signing_key(self.secret_key, scope).sign(date, hashed)}"
        )
        if method in ("PUT", "POST"):
            fields["content-length"] = str(size_bytes)
        return head(method, f"{path}?{query}".removesuffix("?"), fields)

    def request(
        self, method: str, target: str, body: bytes = b"", headers: Mapping[str, str] | None = None, *,
        expected: bytes | None = None, status: int = 200, signs_body: bool = True,
    ) -> Request:  # fmt: skip
        hashed = {"x-amz-content-sha256": sha256(body).hexdigest()} if signs_body else {}
        message = self.head_of(method, target, len(body), {**hashed, **(headers or {})}) + body
        return Request(message, expected, status)

    def ask(self, method: str, target: str, body: bytes = b"") -> bytes:
        """Send one request, without retries, and return the body of its response."""
        return send(self.url, [self.request(method, target, body)])[0].body
