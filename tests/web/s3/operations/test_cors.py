"""CORS documents, and the CORS headers of a gateway without a cluster."""

import pytest

from dws.tenancy.records import Bucket, CorsRule
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.settings.cors import parse_rules
from tests.web.s3.visits import KEYS, Visit, signed

APP = "https://app.example.org"
UPLOADS = CorsRule(("https://*.example.org",), ("PUT",), ("content-type", "x-amz-*"), ("ETag",), 600)
BUCKET = Bucket("own", cors=(UPLOADS, CorsRule(("*",), ("GET",))))
ALLOW = "access-control-allow-origin"


def preflight(origin: str, method: str, asked: str = "") -> bytes:
    fields = f"origin: {origin}\r\naccess-control-request-method: {method}\r\n"
    fields += f"access-control-request-headers: {asked}\r\n" if asked else ""
    return f"OPTIONS /own/a HTTP/1.1\r\nhost: localhost\r\n{fields}\r\n".encode()


@pytest.mark.parametrize("secrets", [KEYS.secrets, None])
@pytest.mark.parametrize(
    ("origin", "method", "asked", "status", "allowed"),
    [
        (APP, "PUT", "Content-Type,x-amz-meta-a", 200, APP),
        ("https://other.test", "GET", "", 200, "*"),
        (APP, "PUT", "authorization", 403, None),
        (APP, "DELETE", "", 403, None),
        ("https://example.org", "PUT", "", 403, None),
        ("https://app.example.org.other.test", "PUT", "", 403, None),
        (APP, "", "", 400, None),
        (APP, "PUT", "a," * 101, 400, None),
    ],
)
def test_preflight_succeeds_only_if_a_cors_rule_matches(
    secrets, origin: str, method: str, asked: str, status: int, allowed: str | None
) -> None:
    visit = Visit(preflight(origin, method, asked), secrets, bucket=BUCKET)
    assert (visit.status, visit.headers.get(ALLOW)) == (status, allowed)


def test_responses_and_errors_have_the_headers_of_their_rule() -> None:
    for wire, code in (
        (signed(fields={"origin": APP}), ""),
        (signed(fields={"origin": APP})[:-1], "IncompleteBody"),
    ):
        visit = Visit(wire, bucket=BUCKET)
        assert (visit.code, visit.headers[ALLOW], visit.headers["access-control-expose-headers"]) == (
            code,
            APP,
            "ETag",
        )
    for fields in ({"origin": "https://other.test"}, {}):
        visit = Visit(signed(fields=fields), bucket=BUCKET)
        assert ALLOW not in visit.headers and "Origin" in visit.headers["vary"]


def test_cross_origin_write_to_a_keyless_cluster_needs_a_cors_rule() -> None:
    codes = [
        Visit(signed(fields={"origin": it}), None, bucket=BUCKET).code for it in (APP, "https://other.test")
    ]
    assert codes == ["", "AccessDenied"]


def document(*rules: str) -> bytes:
    content = "".join(f"<CORSRule>{it}</CORSRule>" for it in rules)
    return f"<CORSConfiguration>{content}</CORSConfiguration>".encode()


GET = "<AllowedMethod>GET</AllowedMethod>"
RULE = f"{GET}<AllowedOrigin>*</AllowedOrigin>"


def test_whitespace_around_cors_values_is_ignored() -> None:
    text = (
        f"{GET}<AllowedOrigin>\r\n  http://localhost:8000\n</AllowedOrigin><MaxAgeSeconds> 0 </MaxAgeSeconds>"
    )
    assert parse_rules(document(text)) == (CorsRule(("http://localhost:8000",), ("GET",), max_age_s=0),)


@pytest.mark.parametrize(
    ("body", "code"),
    [
        (document(), "MalformedXML"),
        (document(GET), "MalformedXML"),
        (document(f"{RULE}<Other/>"), "MalformedXML"),
        (document("<a>" * 1_000), "MalformedXML"),
        (document(RULE.replace("GET", "PATCH")), "InvalidRequest"),
        (document(RULE.replace("*", "https://*.*.org")), "InvalidRequest"),
        (document(RULE.replace("*", "https://example.org/")), "InvalidRequest"),
        (document(f"{RULE}<ExposeHeader>a&#13;\nset-cookie: b</ExposeHeader>"), "InvalidRequest"),
        (document(f"{RULE}<MaxAgeSeconds>-1</MaxAgeSeconds>"), "InvalidArgument"),
    ],
    ids=lambda value: str(value)[-70:],
)
def test_invalid_cors_document_is_refused_with_its_error_code(body: bytes, code: str) -> None:
    with pytest.raises(S3Error) as caught:
        parse_rules(body)
    assert caught.value.code == code
