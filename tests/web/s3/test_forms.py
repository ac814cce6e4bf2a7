"""Upload forms that botocore has signed, sent to a gateway without a cluster."""

import json
import random
from base64 import b64encode

import pytest
from botocore.auth import HmacV1PostAuth, S3SigV4PostAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from dws.protocol.limits import MIB
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.forms import check_policy
from tests.web.s3.visits import DATA, KEY, Visit, on_wire

LATER = "2200-01-01T00:00:00Z"
END = b"--edge--\r\n"


def signed_fields(
    *conditions: object, version: int = 4, expiration: str = LATER, bucket: str = "own", **fields: str
) -> dict[str, str]:
    """Return a signed form for the keys below `up/`. Its policy allows any value in the given fields."""
    allowed = [["starts-with", f"${name}", ""] for name in fields]
    conditions = ({"bucket": bucket}, ["starts-with", "$key", "up/"], *allowed, *conditions)
    request = AWSRequest("POST", "http://localhost/own")
    request.context["s3-presign-post-fields"] = form = {"key": "up/${filename}", **fields}
    request.context["s3-presign-post-policy"] = {"expiration": expiration, "conditions": list(conditions)}
    credentials = Credentials(*KEY)
    (S3SigV4PostAuth(credentials, "s3", "dws") if version == 4 else HmacV1PostAuth(credentials)).add_auth(
        request
    )
    return form


def part(name: str, content: bytes, filename: str = "") -> bytes:
    more = f'; filename="{filename}"' if filename else ""
    return (
        f'--edge\r\nContent-Disposition: form-data; name="{name}"{more}\r\n\r\n'.encode() + content + b"\r\n"
    )


def posted(
    fields: dict[str, str], content: bytes = DATA, *, filename: str = "a.txt", end: bytes = END,
    path: str = "own", headers: dict[str, str] | None = None,
) -> bytes:  # fmt: skip
    body = b"".join(part(name, value.encode()) for name, value in fields.items())
    headers = {"content-type": "multipart/form-data; boundary=edge", **(headers or {})}
    request = AWSRequest("POST", f"http://localhost/{path}", headers)
    return on_wire(request, body + part("file", content, filename) + end)


@pytest.mark.parametrize("version", [2, 4])
def test_a_form_is_the_equivalent_of_a_put(version: int) -> None:
    tagging = "<Tagging><TagSet><Tag><Key>a&amp;</Key><Value>ü</Value></Tag></TagSet></Tagging>"
    more = {
        "Content-Type": "image/png",
        "x-amz-meta-name": "${filename}",
        "acl": "private",
        "tagging": tagging,
    }
    fields = signed_fields(version=version, **more) | {"X-Ignore-Note": "any"}
    unsigned = {"x-amz-meta-b": "header", "if-none-match": "*"}
    end = part("submit", b"Upload") + END
    visit = Visit(posted(fields, filename="C:\\fotos\\ä b.png", end=end, path="own?acl", headers=unsigned))
    request = visit.request
    assert (visit.code, visit.got, request.key, request.query) == ("", DATA, "up/ä b.png", {})
    headers = {name: value.encode("latin-1").decode() for name, value in request.headers.items()}
    assert "x-amz-meta-b" not in headers
    assert headers.items() >= {
        "content-type": "image/png", "x-amz-meta-name": "ä b.png", "x-amz-acl": "private",
        "x-amz-tagging": "a%26=ü", "if-none-match": "*",
    }.items()  # fmt: skip


@pytest.mark.parametrize("read_bytes", [1, 2, 7, 100])
def test_the_file_arrives_whole_however_the_body_is_split(read_bytes: int) -> None:
    for content in (b"", b"\r", b"\r\n--edg\r\n--", b"\n--edge\r\n\r\n"):
        visit = Visit(posted(signed_fields(), content), read_bytes=read_bytes)
        assert (visit.code, visit.got) == ("", content)


SIZES = ["content-length-range", 9, 10]
TOO_MUCH = "MaxPostPreDataLengthExceededError"
FILE_COUNT = "IncorrectNumberOfFilesInPostRequest"
MISMATCH = "SignatureDoesNotMatch"
REFUSED = {
    "another key": (lambda: posted(signed_fields() | {"key": "other"}), "AccessDenied"),
    "an added field": (lambda: posted(signed_fields() | {"Content-Type": "text/html"}), "AccessDenied"),
    "another bucket": (lambda: posted(signed_fields(bucket="other")), "AccessDenied"),
    "a bucket to read": (lambda: posted(signed_fields(bucket="seen"), path="seen"), "AccessDenied"),
    "expired": (lambda: posted(signed_fields(expiration="2020-01-01T00:00:00Z")), "AccessDenied"),
    "unsigned": (lambda: posted({"key": "up/a"}), "AccessDenied"),
    "another policy": (lambda: posted(signed_fields() | {"policy": "e30="}), MISMATCH),
    "another v2 policy": (lambda: posted(signed_fields(version=2) | {"policy": "e30="}), MISMATCH),
    "no signature": (lambda: posted({"key": "up/a", "policy": "e30="}), "InvalidArgument"),
    "no policy": (lambda: posted({"key": "up/a", "x-amz-signature": "0"}), "InvalidArgument"),
    "no key": (lambda: posted(signed_fields() | {"key": ""}), "InvalidArgument"),
    "no file name": (lambda: posted(signed_fields(), filename=""), "InvalidArgument"),
    "a field twice": (lambda: posted(signed_fields() | {"KEY": "up/b"}), "InvalidArgument"),
    "a line break": (lambda: posted(signed_fields(expires="0\r\nset-cookie: a")), "InvalidArgument"),
    "too large": (lambda: posted(signed_fields(SIZES), bytes(11)), "EntityTooLarge"),
    "too small": (lambda: posted(signed_fields(SIZES), bytes(8)), "EntityTooSmall"),
    "a wrong checksum": (lambda: posted(signed_fields(**{"x-amz-checksum-crc32": "AAAAAA=="})), "BadDigest"),
    "no final boundary": (lambda: posted(signed_fields(), end=b""), "MalformedPOSTRequest"),
    "no boundary": (lambda: posted(signed_fields()).replace(b"boundary=", b"b="), "MalformedPOSTRequest"),
    "no file": (lambda: posted(signed_fields()).replace(b'"file"', b'"fill"'), FILE_COUNT),
    "two files": (
        lambda: posted(signed_fields(), end=part("file", b"") + END),
        FILE_COUNT,
    ),
    "many fields": (lambda: posted({f"f{it}": "" for it in range(5_000)}), TOO_MUCH),
    "a huge field": (lambda: posted({"policy": "a" * MIB}), TOO_MUCH),
    "a huge last field": (
        lambda: posted(signed_fields(), end=part("a", bytes(MIB)) + END),
        TOO_MUCH,
    ),
    "many file names": (
        lambda: posted({"key": "${filename}" * 4_000}, filename="a" * 4_000),
        TOO_MUCH,
    ),
}


@pytest.mark.parametrize("case", REFUSED)
def test_a_bad_form_is_refused_before_any_of_its_file_is_stored(case: str) -> None:
    make, code = REFUSED[case]
    visit = Visit(make())
    assert (visit.code, visit.got) == (code, b"")


def test_content_length_range_includes_both_limits() -> None:
    assert [Visit(posted(signed_fields(SIZES), bytes(size))).code for size in (9, 10)] == ["", ""]


def test_large_form_upload_completes_only_if_the_form_is_not_truncated() -> None:
    content = random.Random(0).randbytes(3 * MIB + 1)
    assert Visit(posted(signed_fields(), content)).got == content
    cut_off = Visit(posted(signed_fields(), content, end=b""))
    assert cut_off.code == "MalformedPOSTRequest" and len(cut_off.got) < len(content)


def test_an_oversized_file_is_refused_without_reading_all_of_it() -> None:
    visit = Visit(posted(signed_fields(SIZES), bytes(8 * MIB)))
    assert visit.code == "EntityTooLarge" and visit.sent_bytes < 2 * MIB


def policy(*conditions: object, **members: object) -> bytes:
    return json.dumps({"expiration": LATER, "conditions": [{"bucket": "b"}, *conditions]} | members).encode()


IMAGES = policy(["starts-with", "$Content-Type", "image/"])


@pytest.mark.parametrize(
    ("document", "fields", "code"),
    [
        (policy(["EQ", "$Key", "a"], ["content-length-range", "0", "9"]), {"key": "a"}, ""),
        (b"\xef\xbb\xbf" + policy(), {"bucket": "b"}, ""),
        (IMAGES, {"content-type": "image/png, image/gif"}, ""),
        (IMAGES, {"content-type": "image/png, text/html"}, "AccessDenied"),
        (IMAGES, {}, "AccessDenied"),
        (policy({"key": "a"}), {"key": "A"}, "AccessDenied"),
        (policy(), {"bucket": "other"}, "AccessDenied"),
        (policy(conditions=[]), {}, "AccessDenied"),
        (policy(["ends-with", "$key", "a"]), {}, "InvalidPolicyDocument"),
        (policy(["eq", "key", ""]), {}, "InvalidPolicyDocument"),
        (policy({}), {}, "InvalidPolicyDocument"),
        (policy({"key": 1}), {}, "InvalidPolicyDocument"),
        (policy(["content-length-range", -1, 9]), {}, "InvalidPolicyDocument"),
        (policy(["content-length-range", 0]), {}, "InvalidPolicyDocument"),
        (policy(expiration="2200-01-01"), {}, "InvalidPolicyDocument"),
        (policy(Conditions=[]), {}, "InvalidPolicyDocument"),
        (policy()[:-1] + b', "conditions": []}', {}, "InvalidPolicyDocument"),
        (b"[" * 40_000, {}, "InvalidPolicyDocument"),
        (b"\xff", {}, "InvalidPolicyDocument"),
    ],
    ids=lambda value: str(value)[-40:],
)
def test_post_policy_is_validated_and_its_conditions_are_enforced(
    document: bytes, fields: dict[str, str], code: str
) -> None:
    try:
        check_policy(fields | {"policy": b64encode(document).decode()}, "b", 0.0)
    except S3Error as error:
        assert error.code == code
    else:
        assert not code
