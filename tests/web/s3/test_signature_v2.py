"""Signature Version 2, as botocore makes it, and the addressing styles."""

import re
from email.utils import formatdate

import pytest
from botocore.auth import HmacV1Auth, HmacV1QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from dws.web.s3.routing import SUPPORTED
from dws.web.s3.virtual_hosts import VirtualHosts
from dws.web.s3.wire.signatures_v2 import SIGNED_PARAMETERS
from tests.web.s3.visits import DATA, KEY, Visit, on_wire, presigned

FIELDS = {"Content-Type": "text/plain", "x-amz-meta-a": "b"}


def in_header(
    url: str = "localhost/own/a%20b?uploadId=1&partNumber=2", auth_path: str | None = None
) -> bytes:
    request = AWSRequest("PUT", f"http://{url}", FIELDS, auth_path=auth_path)
    HmacV1Auth(Credentials(*KEY)).add_auth(request)
    return on_wire(request, DATA)


def in_query(url: str = "localhost/own/a%20b", auth_path: str | None = None, lasts_s: int = 3600) -> bytes:
    request = AWSRequest("PUT", f"http://{url}", FIELDS, auth_path=auth_path)
    HmacV1QueryAuth(Credentials(*KEY), lasts_s).add_auth(request)
    return on_wire(AWSRequest("PUT", request.url), DATA)


@pytest.mark.parametrize("make", [in_header, in_query])
def test_both_addressing_styles_are_signed(make) -> None:
    for wire in (make(), make("own.localhost/a%20b", "/own/a%20b")):
        visit = Visit(wire)
        assert (visit.code, visit.got, visit.request.bucket, visit.request.key) == ("", DATA, "own", "a b")
        assert (visit.request.headers["content-type"], visit.request.headers["x-amz-meta-a"]) == (
            "text/plain",
            "b",
        )
    assert Visit(make("localhost/own", "/own/")).code == Visit(make("own.localhost/", "/own/")).code == ""
    assert Visit(make("own.localhost/a", "/other/a")).code == "SignatureDoesNotMatch"


@pytest.mark.parametrize(
    ("make", "pattern", "instead", "code"),
    [
        (in_header, "PUT", "DELETE", "SignatureDoesNotMatch"),
        (in_header, "partNumber=2", "partNumber=3", "SignatureDoesNotMatch"),
        (in_header, "text/plain", "text/html", "SignatureDoesNotMatch"),
        (in_header, "meta-a: b", "meta-a: c", "SignatureDoesNotMatch"),
        (in_header, "Date: [^\r]*", f"Date: {formatdate(0, usegmt=True)}", "RequestTimeTooSkewed"),
        (in_header, "Date:", "Day:", "AccessDenied"),
        (in_header, "AWS [^:]*:", "AWS ", "InvalidArgument"),
        (in_query, "/a%20b", "/other", "SignatureDoesNotMatch"),
        (in_query, r"\?", "?retention&", "SignatureDoesNotMatch"),
        (in_query, r"\?", "?X-Amz-Copy-Source=/seen/a&", "SignatureDoesNotMatch"),
        (in_query, "host:", "x-amz-copy-source: /seen/a\r\nhost:", "SignatureDoesNotMatch"),
        (in_query, "host:", "content-type: text/html\r\nhost:", "SignatureDoesNotMatch"),
        (in_query, "Expires=", "Expires=1", "SignatureDoesNotMatch"),
        (in_query, "Signature=", "Signature=%C3%A4", "SignatureDoesNotMatch"),
        (in_query, "Expires=", "Expires=x", "AccessDenied"),
        (in_query, "AWSAccessKeyId=", "Key=", "AccessDenied"),
        (in_query, "host:", "authorization: AWS a:b\r\nhost:", "InvalidArgument"),
    ],
)
def test_a_changed_request_is_refused(make, pattern: str, instead: str, code: str) -> None:
    visit = Visit(re.sub(pattern, instead, make().decode(), count=1).encode())
    assert (visit.code, visit.got) == (code, b"")


@pytest.mark.parametrize(
    ("method", "signer", "code"),
    [
        ("GET", HmacV1Auth, ""),
        ("PUT", HmacV1Auth, "SignatureDoesNotMatch"),
        ("GET", HmacV1QueryAuth, "SignatureDoesNotMatch"),
    ],
)
def test_unsigned_subresource_is_accepted_only_in_a_header_signed_get(method: str, signer, code: str) -> None:
    request = AWSRequest(method, "http://localhost/own/a?retention")
    signer(Credentials(*KEY)).add_auth(request)
    assert Visit(on_wire(request, b"")).code == code


def test_every_supported_subresource_is_signed() -> None:
    assert {""} == SUPPORTED - SIGNED_PARAMETERS


def test_expired_and_out_of_range_urls_get_403_with_a_request_id() -> None:
    for wire in (in_query(lasts_s=-1), presigned(lasts_s=604_801), presigned(lasts_s=-7)):
        visit = Visit(wire)
        assert visit.status == 403
        assert f"<RequestId>{visit.headers['x-amz-request-id']}<".encode() in visit.answer
    assert Visit(in_query(lasts_s=10 * 365 * 86_400)).status == 200
    assert len({Visit(in_query()).headers["x-amz-request-id"] for _ in range(3)}) == 3


@pytest.mark.parametrize(
    ("host", "bucket"),
    [
        ("photos.localhost:9000", "photos"),
        ("photos.s3.localhost", "photos"),
        ("My.Photos.S3.Example.org.:443", "my.photos"),
        ("photos.eu.s3.example.org", "photos"),
        ("s3.localhost", ""),
        ("minio.localhost", ""),
        ("s3.example.org", ""),
        ("eu.s3.example.org", ""),
        ("photoss3.example.org", ""),
        ("127.0.0.1:9000", ""),
        ("", ""),
    ],
)
def test_bucket_is_extracted_from_a_virtual_host_name(host: str, bucket: str) -> None:
    hosts = VirtualHosts(["s3.example.org", "eu.s3.example.org"], ["minio.localhost"])
    assert hosts.bucket_in(host) == bucket


def test_local_host_name_is_ambiguous_unless_configured() -> None:
    host = "minio.localhost"
    assert VirtualHosts(["s3.example.org"]).is_ambiguous(host)
    for hosts in (VirtualHosts(["localhost"]), VirtualHosts([], [host]), VirtualHosts(is_strict=True)):
        assert not hosts.is_ambiguous(host)
