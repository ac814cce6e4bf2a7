"""Signed GET and HEAD requests to an S3 store, with raw responses. No other method can be sent.

An import makes a request for each object, and botocore's client would use more CPU time for it than both
servers together. The settings, the retries and the explanations of errors are those of `S3Client`.
"""

import os
import re
import ssl
import threading
import time
from collections.abc import Callable, Mapping
from functools import partial
from html import unescape
from http import HTTPStatus
from http.client import HTTPException
from typing import Final, NamedTuple, TypeVar
from urllib.parse import quote, urlsplit
from xml.etree.ElementTree import Element, ParseError, fromstring

from botocore.exceptions import ClientError, EndpointConnectionError
from botocore.parsers import ResponseParserError

from dws.access.sigv4 import ALGORITHM, DATE_FORMAT, EMPTY_SHA256, canonical_query, request_hash, signing_key
from dws.backup.stores.http_connection import HttpConnection
from dws.backup.stores.s3_access import S3Access
from dws.backup.stores.s3_client import Retrier, RetryPolicy
from dws.errors import ConfigError, GatewayUnreachable
from dws.protocol.limits import MIB
from dws.runtime.tls_client import client_context
from dws.sdk.tunnel.forward_proxy import open_stream, parse_proxy, proxy_url
from dws.sdk.tunnel.trust import tls_context

_Result = TypeVar("_Result")

#: The Server headers of the providers that need special treatment.
AMAZON_SERVER: Final = "AmazonS3"
CLOUDFLARE_SERVER: Final = "cloudflare"
GOOGLE_SERVER: Final = "UploadServer"

_REGION: Final = re.compile(r"[\w-]{1,64}", re.ASCII)
_AMAZON: Final = re.compile(r"https://s3([.-][a-z]{2}-[a-z-]+-\d+)?\.amazonaws\.com(\.cn)?")
#: With these codes, Alibaba, Tencent and Huawei ask for the bucket's name in the host name.
_WANTS_VIRTUAL_HOST: Final = (
    "SecondLevelDomainForbidden", "PathStyleDomainForbidden", "VirtualHostDomainRequired"
)  # fmt: skip
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_IDLE_MAX: Final = 64
#: Enough for a listing of 1,000 long keys with their metadata and tags.
_DOCUMENT_MAX_BYTES: Final = 32 * MIB


class Request(NamedTuple):
    """A request that changes nothing. `operation` is botocore's name for it, which selects error messages."""

    operation: str
    bucket: str = ""
    key: str = ""
    query: Mapping[str, str] = {}
    #: The names are in lower case. Only those that start with x-amz- are signed.
    headers: Mapping[str, str] = {}
    is_head: bool = False


class S3Reader:
    """A thread-safe, read-only client of all buckets of a store."""

    def __init__(self, access: S3Access, policy: RetryPolicy) -> None:
        if not _REGION.fullmatch(access.region):
            raise ConfigError(f"AWS_REGION must be like us-east-1, but it is {access.region!r}")
        self.store_name = access.endpoint or "Amazon S3"
        self.policy = policy
        self.server = ""
        """The Server header of the latest successful response."""
        self._access = access
        self._uses_virtual_hosts = False
        self._retrier = Retrier()
        self._regions: dict[str, str] = {}
        self._tls: ssl.SSLContext | None = None
        if not access.endpoint.startswith("http://"):
            self._tls = client_context(ca_pem=access.ca_pem) if access.ca_pem else tls_context()
        self._lock = threading.Lock()
        self._idle: list[HttpConnection] = []
        self._is_closed = False

    def retry(
        self, action: str, operation: str, attempt: Callable[[], _Result], policy: RetryPolicy | None = None
    ) -> _Result:
        """Call `attempt` until it succeeds. `action` completes the error message "cannot …"."""
        failure = f"cannot {action} at {self.store_name}"
        return self._retrier.run(policy or self.policy, failure, operation, attempt)

    def fetch(
        self,
        action: str,
        request: Request,
        parse: Callable[[bytes], _Result],
        policy: RetryPolicy | None = None,
    ) -> _Result:
        """Return a parsed response, with retries. `parse` raises ValueError for a malformed body."""
        return self.retry(action, request.operation, partial(self._fetch_once, request, parse), policy)

    def send(self, request: Request, *, may_change_region: bool = True) -> HttpConnection:
        """Make one attempt, and return a successful response to `release`. Raises one of REQUEST_ERRORS."""
        region = self._regions.get(request.bucket, self._access.region)
        bucket_in_host = request.bucket if self._uses_virtual_hosts else ""
        origin = origin_of(self._access, self._regions.get(request.bucket, ""), bucket_in_host)
        connection = self._take_idle(origin) or self._connect(origin)
        try:
            sent = request._replace(bucket="") if bucket_in_host else request
            connection.request(_signed_head(self._access, origin, region, sent))
        except BaseException:
            connection.close()
            # The store has probably closed the other connections too, and each would use up an attempt.
            self._close_idle()
            raise
        if (status := connection.status) < HTTPStatus.MULTIPLE_CHOICES:
            self.server = connection.headers.get("server", "")
            if not _may_be_decompressed(request, connection.headers):
                return connection
            self.release(connection)
            return self.send(request._replace(headers={**request.headers, "accept-encoding": "gzip"}))
        named_region = connection.headers.get("x-amz-bucket-region")
        error = _error_fields(self._read_document(connection))
        named_region = named_region or error["Region"]
        is_elsewhere = named_region != region or status < HTTPStatus.BAD_REQUEST
        if may_change_region and is_elsewhere and _REGION.fullmatch(named_region):
            self._regions[request.bucket] = named_region
            return self.send(request, may_change_region=False)
        if error["Code"] in _WANTS_VIRTUAL_HOST and request.bucket != bucket_in_host:
            self._uses_virtual_hosts = True
            return self.send(request)
        if request.is_head and status == HTTPStatus.SERVICE_UNAVAILABLE:
            error["Code"] = "SlowDown"  # there is no body to say so
        raise ClientError({"Error": error, "ResponseMetadata": {"HTTPStatusCode": status}}, request.operation)

    def release(self, connection: HttpConnection) -> None:
        with self._lock:
            if connection.is_reusable and not self._is_closed and len(self._idle) < _IDLE_MAX:
                self._idle.append(connection)
                return
        connection.close()

    def close(self) -> None:
        """Close the connections, and end the retries of other threads."""
        self._is_closed = True
        self._retrier.close()
        self._close_idle()

    def _fetch_once(self, request: Request, parse: Callable[[bytes], _Result]) -> _Result:
        body = self._read_document(self.send(request))
        try:
            return parse(body)
        except ValueError as error:
            raise ResponseParserError(str(error)) from error

    def _read_document(self, connection: HttpConnection) -> bytes:
        body, deadline = bytearray(), time.monotonic() + self.policy.download_s
        try:
            while piece := connection.read_piece():
                body += piece
                if len(body) > _DOCUMENT_MAX_BYTES:
                    raise ResponseParserError(f"the response has over {_DOCUMENT_MAX_BYTES:,} bytes")
                if time.monotonic() > deadline:
                    raise TimeoutError(f"the response took more than {self.policy.download_s:g} s")
        finally:
            self.release(connection)
        return bytes(body)

    def _take_idle(self, origin: str) -> HttpConnection | None:
        with self._lock:
            while self._idle:
                if (connection := self._idle.pop()).origin == origin:
                    return connection
                connection.close()
        return None

    def _close_idle(self) -> None:
        with self._lock:
            while self._idle:
                self._idle.pop().close()

    def _connect(self, origin: str) -> HttpConnection:
        url = urlsplit(origin)
        host, port = url.hostname or "", url.port or _DEFAULT_PORTS[url.scheme]
        through = proxy_url(host, port, os.environ) if self._tls else ""
        proxy = parse_proxy(through, host) if through else None
        try:
            stream = open_stream(host, port, proxy, self.policy.timeout_s)
        except (OSError, UnicodeError, HTTPException, GatewayUnreachable) as error:
            raise EndpointConnectionError(endpoint_url=origin, error=error) from error
        if self._tls:
            with stream:  # this closes the socket only if TLS has not taken it over
                stream = self._tls.wrap_socket(stream, server_hostname=host)
        return HttpConnection(stream, origin)


def parse_xml(body: bytes, *root_names: str) -> Element:
    """Parse a response, dropping namespaces. Raises ValueError unless its root has one of these names."""
    try:
        root = fromstring(body)
    except ParseError as error:
        raise ValueError(f"invalid XML: {error}") from error
    for node in root.iter():
        node.tag = node.tag.rpartition("}")[2]
    if root.tag not in root_names:
        raise ValueError(f"expected {root_names[0]}, but got {root.tag}")
    return root


def _error_fields(body: bytes) -> dict[str, str]:
    # An error that quotes an unusual key is not always valid XML, and a proxy's error is not XML at all.
    text = body.decode(errors="replace")
    found = {name: re.search(f"<{name}>([^<]*)<", text) for name in ("Code", "Message", "Region")}
    return {name: unescape(match[1]) if match else "" for name, match in found.items()}


def origin_of(access: S3Access, named_region: str, bucket_in_host: str = "") -> str:
    """Return the URL to connect to. Amazon serves a bucket only at the address of the bucket's region."""
    endpoint, region = access.endpoint, named_region or access.region
    if not endpoint or (named_region and _AMAZON.fullmatch(endpoint)):
        endpoint = f"https://s3.{region}.amazonaws.com{'.cn' if region.startswith('cn-') else ''}"
    return endpoint.replace("://", f"://{bucket_in_host}.", 1) if bucket_in_host else endpoint


def _may_be_decompressed(request: Request, headers: Mapping[str, str]) -> bool:
    """Return True if Google or R2 may have decompressed an object, because the request did not accept gzip.

    A request accepts gzip only after such a response, because R2 would otherwise compress plain objects.
    """
    if request.operation not in ("get_object", "head_object") or "accept-encoding" in request.headers:
        return False
    return "content-encoding" not in headers and (
        headers.get("x-goog-stored-content-encoding") == "gzip"
        or (headers.get("server") == CLOUDFLARE_SERVER and "content-length" not in headers)
    )


def _signed_head(access: S3Access, origin: str, region: str, request: Request) -> bytes:
    """Return a request as HTTP, with AWS Signature Version 4."""
    url, method = urlsplit(origin), "HEAD" if request.is_head else "GET"
    path = url.path + quote("/" + "/".join(filter(None, (request.bucket, request.key))))
    query = canonical_query(request.query)
    date = time.strftime(DATE_FORMAT, time.gmtime())
    host = url.netloc.removesuffix(f":{_DEFAULT_PORTS[url.scheme]}")
    signed = {"host": host, "x-amz-content-sha256": EMPTY_SHA256, "x-amz-date": date}
    if access.session_token:
        signed["x-amz-security-token"] = access.session_token
    signed |= {name: value for name, value in request.headers.items() if name.startswith("x-amz-")}
    names, scope = ";".join(sorted(signed)), f"{date[:8]}/{region}/s3/aws4_request"
    hashed = request_hash(method, path, query, names, signed, EMPTY_SHA256)
    signature = signing_key(access.secret_access_key, scope).sign(date, hashed)
    credential = f"Credential={access.access_key_id}/{scope}"
    headers = {
        "accept-encoding": "identity",
        **signed,
        **request.headers,
        "authorization": f"{ALGORITHM} {credential}, SignedHeaders={names}, Signature={signature}",
        "user-agent": "dws",
    }
    fields = "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
    return f"{method} {path}{'?' if query else ''}{query} HTTP/1.1\r\n{fields}\r\n".encode()
