"""Who is let in, and which bodies: requests that botocore has signed, as bytes, to a door with no cluster."""

import hashlib
import re
import time
from base64 import b64encode
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any
from unittest.mock import AsyncMock, Mock
from xml.etree import ElementTree

import pytest

from dws import errors
from dws.auth.sealing import seal
from dws.protocol.limits import MIB
from dws.tenancy.records import AccessKey, Grant
from dws.web.base.transfers.resources import Transfers
from dws.web.s3.auth.access_keys import issue
from dws.web.s3.wire.errors import S3Error, s3_error
from dws.web.server.budget import SharedBudget
from dws.web.server.exchange import Exchange
from tests.web.s3.visits import (
    CHUNKS,
    DATA,
    GRANT,
    KEY,
    KEYS,
    TRAILER,
    UNSIGNED,
    Visit,
    presigned,
    sha256,
    signed,
)

#: What catalogues of CRCs give as the check values of DATA.
CHECKSUMS = {
    "x-amz-checksum-crc32": bytes.fromhex("cbf43926"),
    "x-amz-checksum-crc32c": bytes.fromhex("e3069283"),
    "x-amz-checksum-crc64nvme": bytes.fromhex("ae8b14860a799888"),
    "x-amz-checksum-sha1": hashlib.sha1(DATA).digest(),
    "x-amz-checksum-sha256": hashlib.sha256(DATA).digest(),
    "content-md5": hashlib.md5(DATA).digest(),
}
CRC32 = "x-amz-checksum-crc32:y/Q5Jg=="


in_chunks = partial(signed, payload=CHUNKS)
with_trailer = partial(signed, payload=TRAILER, trailer=CRC32)
with_signed_trailer = partial(signed, payload=f"{CHUNKS}-TRAILER", trailer=CRC32)


@pytest.mark.parametrize("secrets", [KEYS.secrets, None])
@pytest.mark.parametrize("make", [signed, presigned, in_chunks, with_trailer, with_signed_trailer])
def test_every_kind_of_body_arrives_without_its_framing(make: Callable[[], bytes], secrets: Any) -> None:
    visit = Visit(make(), secrets)
    assert (visit.code, visit.got, visit.request.body.check.md5) == ("", DATA, CHECKSUMS["content-md5"])


def named_key(credentials: tuple[str, str], **fields: Any) -> AccessKey:
    sealed = seal(credentials[1], KEYS.identity.public)
    return AccessKey("ci", credentials[0], **{"sealed_secret": sealed, "write": ("/own/",)} | fields)


@pytest.mark.parametrize("credentials", [("minioadmin", "minioadmin"), ("a+b@c.d", "/+=:%secret"), KEY])
@pytest.mark.parametrize("make", [signed, presigned, in_chunks, with_trailer, with_signed_trailer])
def test_a_named_key_signs_every_kind_of_request_while_it_is_valid(
    make: Callable[..., bytes], credentials: tuple[str, str]
) -> None:
    wire, key = make(key=credentials), named_key(credentials)
    visit = Visit(wire, named=key)
    assert (visit.code, visit.got, visit.used_keys) == ("", DATA, [key])
    visit = Visit(make(key=(credentials[0], "wrong")), named=key)
    assert (visit.code, visit.used_keys) == ("SignatureDoesNotMatch", [])
    for change, reason in (
        ({"revoked_at": 1.0}, b"was revoked"),
        ({"expires_at": time.time()}, b"has expired"),
        ({"sealed_secret": bytes(60)}, b"another key file"),
    ):
        visit = Visit(wire, named=named_key(credentials, **change))
        assert (visit.code, visit.used_keys) == ("InvalidAccessKeyId", []) and reason in visit.answer


def test_a_quota_error_is_final_and_differs_from_full_disks() -> None:
    found = [s3_error(errors.Full(reason=reason)) for reason in (errors.ErrorReason.QUOTA, "")]
    assert [(it.code, it.status) for it in found] == [("QuotaExceeded", 403), ("InsufficientStorage", 507)]


def test_object_key_query_and_headers_are_decoded_correctly() -> None:
    fields = {"x-amz-meta-a": "à  b", "content-encoding": "gzip,aws-chunked"}
    wire = signed("PUT /own/%C3%A4%20%2B/..//%2541?b=x%20y&a-b=%2B&a", fields)
    request = Visit(wire.replace(b"x%20y", b"x+y").replace(b"%C3%A4", b"%c3%a4")).request
    assert (request.key, request.query) == ("ä +/..//%41", {"a": "", "a-b": "+", "b": "x y"})
    assert request.headers["content-encoding"] == "gzip"
    visit = Visit(presigned("/own/a?x-amz-meta-a=b&x-amz-checksum-crc32=AAAAAA%3D%3D"))
    assert (visit.code, visit.request.headers["x-amz-meta-a"]) == ("", "b")


@pytest.mark.parametrize(
    ("make", "pattern", "instead", "code"),
    [
        (signed, "PUT", "DELETE", "SignatureDoesNotMatch"),
        (signed, "/own/a", "/own/b", "SignatureDoesNotMatch"),
        (signed, "/own/a", "/own/a?acl", "SignatureDoesNotMatch"),
        (signed, "localhost", "other", "SignatureDoesNotMatch"),
        (signed, "Signature=.", "Signature=ä", "SignatureDoesNotMatch"),
        (signed, sha256(DATA), UNSIGNED, "SignatureDoesNotMatch"),
        (partial(signed, fields={"range": "a"}), "range: a", "range: a\r\nrange: b", "SignatureDoesNotMatch"),
        (signed, "=host;", "=", "AccessDenied"),
        (signed, "Authorization", "X", "AccessDenied"),
        (signed, "Date: 2", "Date: x", "AccessDenied"),
        (signed, "Date: 20", "Date: 19", "RequestTimeTooSkewed"),
        (signed, "Date: 20", "Date: 21", "RequestTimeTooSkewed"),
        (signed, "/s3/", "/ec2/", "AuthorizationHeaderMalformed"),
        (signed, "Signature=", "", "AuthorizationHeaderMalformed"),
        (signed, "AWS4-HMAC-SHA256", "AWS", "InvalidArgument"),
        (signed, "AWS4-HMAC-SHA256", "Bearer", "InvalidRequest"),
        (signed, "=DWS", "=", "InvalidAccessKeyId"),
        (signed, "=DWS", "=DWS1", "InvalidAccessKeyId"),
        (signed, "/own/a", "/own/%FF", "InvalidURI"),
        (signed, "/own/a", "/own/a?b&b", "InvalidArgument"),
        (signed, "9$", "0", "XAmzContentSHA256Mismatch"),
        (signed, "9$", "", "IncompleteBody"),
        (signed, "length: 9", "length: 99999999999", "EntityTooLarge"),
        (signed, "content-length: 9.*", "\r\n", "MissingContentLength"),
        (presigned, "host:", "x-amz-copy-source: /seen/a\r\nhost:", "AccessDenied"),
        (presigned, "Expires=3600", "Expires=3601", "SignatureDoesNotMatch"),
        (presigned, "Expires=3600", "Expires=604801", "AuthorizationQueryParametersError"),
        (presigned, "Date=20", "Date=19", "AccessDenied"),
        (presigned, "Date=20", "Date=21", "AccessDenied"),
        (in_chunks, "\n6789", "\n6780", "SignatureDoesNotMatch"),
        (in_chunks, "\n0;chunk-signature=.", "\n0;chunk-signature=x", "SignatureDoesNotMatch"),
        (with_signed_trailer, "y/Q5", "y/Q6", "SignatureDoesNotMatch"),
        (with_trailer, "\n6789", "\n6780", "BadDigest"),
        (with_trailer, "\n5\r", "\n4\r", "IncompleteBody"),
        (with_trailer, "\n5\r", "\nf\r", "IncompleteBody"),
        (with_trailer, "\n5\r", "\n-\r", "IncompleteBody"),
        (with_trailer, CRC32, "\n" * len(CRC32), "MalformedTrailerError"),
    ],
)
def test_a_changed_request_is_refused(make: Any, pattern: str, instead: str, code: str) -> None:
    visit = Visit(re.sub(pattern, instead, make().decode(), count=1, flags=re.DOTALL).encode())
    assert (visit.code, visit.got) == (code, b"")


@pytest.mark.parametrize(
    ("line", "fields", "code"),
    [
        ("GET /", {}, ""),
        ("GET /seen/a", {}, ""),
        ("PUT /seen/a", {}, "AccessDenied"),
        ("POST /seen?delete", {}, "AccessDenied"),
        ("GET /own-2/a", {}, "AccessDenied"),
        ("GET //other/a", {}, "AccessDenied"),
        ("PUT /own/a", {"x-amz-decoded-content-length": "8"}, "IncompleteBody"),
        ("PUT /own/a", {"x-amz-decoded-content-length": "10"}, "IncompleteBody"),
        ("PUT /own/a", {"x-amz-decoded-content-length": "-1"}, "InvalidArgument"),
        ("PUT /own/a", {"content-md5": "ä"}, "InvalidDigest"),
        ("PUT /own/a", {"x-amz-checksum-adler": "AAAAAA=="}, "InvalidRequest"),
        ("POST /own/a?uploadId=1", {"x-amz-checksum-crc32": "AAAAAA==-2"}, ""),
        ("POST /own?delete", {"x-amz-decoded-content-length": "10"}, "MaxMessageLengthExceeded"),
    ],
)
def test_signed_request_is_still_checked_for_grants_and_valid_headers(
    line: str, fields: dict[str, str], code: str
) -> None:
    assert Visit(in_chunks(line, fields)).code == code


@pytest.mark.parametrize("name", CHECKSUMS)
def test_every_checksum_is_checked(name: str) -> None:
    fields = {name: b64encode(CHECKSUMS[name]).decode()}
    codes = [Visit(signed(fields=fields, body=body, payload=UNSIGNED)).code for body in (DATA, DATA[::-1])]
    assert codes == ["", "BadDigest"]


# With the first two the bytes end within a block, and the trailer in the next.
@pytest.mark.parametrize("size", [2 * MIB - 18, 2 * MIB - 21, 2 * MIB])
def test_stream_with_a_bad_digest_withholds_its_end_and_releases_its_memory(size: int) -> None:
    body, limits = bytes(size), Transfers()
    wrong = Visit(with_trailer(body=body), limits=limits)
    assert wrong.code == "BadDigest" and len(wrong.got) < size
    assert limits.buffers.used == limits.requests.used == limits.open_uploads.used == 0
    assert Visit(signed(body=body, payload=TRAILER), limits=limits).got == body


def test_upload_without_capacity_gets_slow_down_instead_of_100_continue() -> None:
    full = Transfers()
    full.requests = SharedBudget(0, "busy")
    assert Visit(signed(), limits=full).code == "SlowDown"
    wire = signed(fields={"expect": "100-continue"}, body=bytes(MIB + 1))
    assert Visit(wire, limits=full).answer.startswith(b"HTTP/1.1 503")


def test_an_empty_body_gets_its_100_continue() -> None:
    assert Visit(signed(fields={"expect": "100-continue"}, body=b"")).answer.startswith(b"HTTP/1.1 100")


def test_stateless_key_is_refused_if_expired_rotated_out_or_widened() -> None:
    rotated = KEYS.rotated(datetime.now(UTC), timedelta(days=1)).secrets
    assert [Visit(signed(), each).code for each in (rotated, rotated[:1])] == ["", "InvalidAccessKeyId"]
    assert Visit(signed(key=issue(Grant(("/own/",), (), 1), KEYS.secrets[0]))).code == "InvalidAccessKeyId"
    wide, _ = issue(Grant(("/own/", "/other/"), (), GRANT.until), KEYS.secrets[0])
    assert Visit(signed(key=(wide, KEY[1]))).code == "SignatureDoesNotMatch"


def test_cross_origin_writes_are_allowed_by_default_only_with_cluster_keys() -> None:
    for line in ("PUT /own/a", "POST /own?delete", "OPTIONS /own/a"):
        wire = signed(line, {"origin": "https://other.example", "access-control-request-method": "PUT"})
        without, with_keys = Visit(wire, None), Visit(wire)
        assert (without.code, with_keys.code) == ("AccessDenied", "")
        assert b"allow-origin" in with_keys.answer and b"allow-origin" not in without.answer


def test_keyless_cluster_accepts_any_key_but_denies_an_unsigned_request() -> None:
    assert Visit(signed(key=("any", "thing")), None).code == ""
    assert Visit(b"GET /own/_headers HTTP/1.1\r\nhost: localhost\r\n\r\n", None).code == "AccessDenied"


def test_errors_are_escaped_xml_and_transient_errors_return_503() -> None:
    document = S3Error("NoSuchKey", "<a>&\0\udc80").document("ID", "/a")
    assert ElementTree.fromstring(document).findtext("Message") == r"<a>&\x00\udc80"
    passing = (errors.TryAgain, errors.Unreachable, errors.OutcomeUnknown, errors.TooFewServers)
    assert {s3_error(kind()).status for kind in passing} == {503}


def test_reason_for_an_internal_error_omits_the_exception_message(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Visit, "_operate", AsyncMock(side_effect=KeyError("/other/file")))
    visit = Visit(signed())
    assert (visit.status, visit.exchange.bucket) == (500, "own")
    assert visit.exchange.reason == "internal error (KeyError); the node's log has the details"


def test_reason_for_a_cancelled_write_names_the_disconnect(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Visit, "_operate", AsyncMock(side_effect=errors.TryAgain("cancelled")))
    assert Visit(signed()).exchange.reason == "cancelled"
    monkeypatch.setattr(Exchange, "is_awaited", lambda _: False)
    assert Visit(signed()).exchange.reason == "the client disconnected before the response: cancelled"


def test_failure_after_the_response_began_is_logged_on_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail_late(_: Visit, request: Any) -> None:
        request.respond(200)
        raise errors.Unreachable("the server left")

    monkeypatch.setattr(Visit, "_operate", fail_late)
    monkeypatch.setattr(Exchange, "log_failure", log_failure := Mock())
    assert Visit(signed()).status == 200
    log_failure.assert_called_once_with(503, "the response was aborted: the server left")
