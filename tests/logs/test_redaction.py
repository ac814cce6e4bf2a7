"""The entry of a request has no secret, is printable, and has a bounded size."""

import pytest
from msgspec.structs import astuple

from dws.logs.entries import RequestEntry
from dws.logs.redaction import request_entry

TEXTS = (
    "host", "address", "domain", "site", "bucket", "method", "raw_path", "query", "key", "reason", "proxy",
)  # fmt: skip


def entry_of(**texts: str) -> RequestEntry:
    return request_entry(at=1.0, status=403, **dict.fromkeys(TEXTS, "") | texts)


@pytest.mark.parametrize(
    ("raw_path", "query", "path"),
    [
        ("/a%20b/%C3%A4%FF", "x=1", "/a%20b/%C3%A4%FF?x=REDACTED"),
        ("/a", "X-Amz-Signature=abc&b=1", "/a?X-Amz-Signature=REDACTED&b=REDACTED"),
        ("/a", "AWSAccessKeyId=abc&Expires=1", "/a?AWSAccessKeyId=REDACTED&Expires=REDACTED"),
        ("/share/a", "key=id&signature=abc", "/share/a?key=REDACTED&signature=REDACTED"),
        ("/a", "otp=1;2&5f2b7a90&YWJjZA==&uploads&acl=", "/a?otp=REDACTED&REDACTED&REDACTED&uploads&acl="),
        ("/a;jsessionid=abc", "", "/a;jsessionid=REDACTED"),
        ("/year=2026/a&b=c", "", "/year=2026/a&b=c"),
        ("/%64wskey%3Aid%3Aabc", "", "/REDACTED"),
        ("/", "dws-preview=abc&b=1", "/?dws-preview=REDACTED&b=REDACTED"),
        ("/s/%5Fdws-releases/preview/abc/a.html", "", "/s/_dws-releases/preview/REDACTED/a.html"),
        ("/", "next=_dws-releases%2Fpreview%2Fabc", "/?next=REDACTED"),
    ],
)
def test_path_has_no_secret(raw_path: str, query: str, path: str) -> None:
    assert entry_of(raw_path=raw_path, query=query).path == path


@pytest.mark.parametrize("field", TEXTS)
@pytest.mark.parametrize("text", ["dwskey:id:hidden", f"DWK{'A' * 17}:hidden", "eyJh.eyJb.hidden"])
def test_every_field_is_redacted(field: str, text: str) -> None:
    assert "hidden" not in repr(entry_of(**{field: text}))


def test_domain_is_the_host_name_without_user_and_port() -> None:
    assert entry_of(domain="ann:hidden@Shop.Test:8080").domain == "shop.test"


def test_every_field_is_printable_and_bounded() -> None:
    entry = entry_of(**dict.fromkeys(TEXTS, "a\x1b[2J\n\u202e\udc80" * 9_000))
    texts = [it for it in astuple(entry) if isinstance(it, str)]
    assert all(it.isprintable() and it.endswith("...") for it in texts)
    assert sum(map(len, texts)) < 1_800
