"""What is sent of a page: representations, conditions, ranges and headers, as tables (RFC 9110)."""

from datetime import UTC, datetime

import pytest
from blake3 import blake3
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import astuple, replace

from dws.protocol.messages import Record
from dws.protocol.names import make_version
from dws.web.base.content.conditional import (
    ConditionResult,
    Representation,
    etag_matches_page,
    evaluate_conditions,
    http_date,
    is_utf8,
    may_be_old,
    page_headers,
    page_type,
    parse_http_date,
    representation_of,
    with_charset,
)
from dws.web.server.request_fields import NO_FIELDS, KnownFields, known_fields

BODY = b"0123456789"
AT = 784_111_777.25  # RFC 9110's own example
DATE = "Sun, 06 Nov 1994 08:49:37 GMT"
BEFORE = "Sun, 06 Nov 1994 08:49:36 GMT"
AFTER = "Sun, 06 Nov 1994 08:49:38 GMT"
FOREVER = "Mon, 99999999999999999999 Nov 1995 00:00:00 GMT"


def record(name: str = "/a.txt", kind: str = "text/plain", size: int = len(BODY)) -> Record:
    return Record(name, make_version(3, 17), bytes(16), size, blake3(BODY).digest(), b"", kind, AT, 1)


def shown_as(page: Record, is_utf8: bool, encoding: str = "", size: int | None = None) -> Representation:
    """Return a page's representation as it is once its body has been read."""
    shown = representation_of(page, encoding)
    size = shown.size if size is None else size
    return replace(shown, content_type=with_charset(shown.content_type, is_utf8), size=size)


SHOWN = shown_as(record(), is_utf8=True)
HEX = record().digest.hex()
TAG = f'"{HEX}"'
ANYHOW = NO_FIELDS


def sent(**fields: str) -> KnownFields:
    return known_fields({name.replace("_", "-"): value for name, value in fields.items()})


LARGE = record("/a.html", "text/html", 5_000)


# -- ranges ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("field", "expected"),
    [
        ("bytes=0-3", (206, 0, 4)),
        ("bytes=0-0", (206, 0, 1)),
        ("bytes=3-", (206, 3, 10)),
        ("bytes=-3", (206, 7, 10)),
        ("bytes=-99", (206, 0, 10)),
        ("bytes=5-99999999999999999999999999", (206, 5, 10)),
        ("BYTES = 1-2", (206, 1, 3)),
        ("bytes=10-", (416, 0, 0)),
        ("bytes=" + "9" * 5000 + "-", (416, 0, 0)),
        ("bytes=-0", (416, 0, 0)),
        ("bytes=0-1,3-4", (200, 0, 10)),  # several at once may be answered by the whole
        ("bytes=4-2", (200, 0, 10)),
        ("bytes=-", (200, 0, 10)),
        ("bytes=a-b", (200, 0, 10)),
        ("bytes=1-2-3", (200, 0, 10)),
        ("bytes=+1-2", (200, 0, 10)),
        ("bytes=٣-4", (200, 0, 10)),
        ("lines=1-2", (200, 0, 10)),
        ("", (200, 0, 10)),
    ],
)
def test_range_header_determines_the_status_and_byte_range(
    field: str, expected: tuple[int, int, int]
) -> None:
    assert evaluate_conditions(SHOWN, sent(range=field), "GET") == ConditionResult(*expected)


@pytest.mark.parametrize(
    ("field", "status"),
    [("bytes=0-", 200), ("bytes=0-99", 200), ("bytes=-5", 200), ("bytes=-0", 416), ("bytes=1-", 416)],
)
def test_range_request_for_an_empty_page_returns_200_or_416(field: str, status: int) -> None:
    result = evaluate_conditions(shown_as(record(size=0), True), sent(range=field), "GET")
    assert result == ConditionResult(status, 0, 0)


PLACES = st.none() | st.integers(0, 20)


@given(size=st.integers(1, 15), first=PLACES, last=PLACES)
def test_any_valid_range_selects_exactly_the_requested_bytes(
    size: int, first: int | None, last: int | None
) -> None:
    places = range(size)
    if first is None:
        named = [at for at in places if last is not None and at >= size - last]
    else:
        named = [at for at in places if first <= at and (last is None or at <= last)]
    field = f"bytes={'' if first is None else first}-{'' if last is None else last}"
    status, start, end = astuple(
        evaluate_conditions(shown_as(record(size=size), True), sent(range=field), "GET")
    )
    if (first, last) == (None, None) or (first is not None and last is not None and last < first):
        assert (status, start, end) == (200, 0, size)
    else:
        assert (status, list(places[start:end])) == (206 if named else 416, named)


def test_head_request_ignores_the_range_header() -> None:
    assert evaluate_conditions(SHOWN, sent(range="bytes=1-2"), "HEAD") == ConditionResult(200, 0, 10)


# -- conditions --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("asked", "status"),
    [
        (sent(if_none_match=TAG), 304),
        (sent(if_none_match="W/" + TAG), 304),
        (sent(if_none_match=f'"x", {TAG}'), 304),
        (sent(if_none_match="*"), 304),
        (sent(if_none_match='"x"'), 200),
        (sent(if_none_match=f'"{HEX}-br"'), 200),
        (sent(if_modified_since=DATE), 304),
        (sent(if_modified_since=AFTER), 304),
        (sent(if_modified_since=BEFORE), 200),
        (sent(if_modified_since="Fri, 01 Jan 2100 00:00:00 GMT"), 200),
        (sent(if_unmodified_since="Fri, 01 Jan 2100 00:00:00 GMT"), 200),
        # If-None-Match makes If-Modified-Since meaningless, either way
        (sent(if_none_match='"x"', if_modified_since=DATE), 200),
        (sent(if_none_match=TAG, if_modified_since=BEFORE), 304),
        (sent(if_match=TAG), 200),
        (sent(if_match="*"), 200),
        (sent(if_match='"x"'), 412),
        (sent(if_match="W/" + TAG), 412),
        (sent(if_unmodified_since=DATE), 200),
        (sent(if_unmodified_since=BEFORE), 412),
        (sent(if_match=TAG, if_unmodified_since=BEFORE), 200),
        # 412 comes before 304, and both before any range
        (sent(if_match='"x"', if_none_match=TAG), 412),
        (sent(if_match=TAG, if_none_match=TAG), 304),
        (sent(range="bytes=99-", if_none_match=TAG), 304),
        (sent(range="bytes=99-", if_match='"x"'), 412),
        (sent(range="bytes=0-1", if_range=TAG), 206),
        (sent(range="bytes=0-1", if_range='"x"'), 200),
        (sent(range="bytes=0-1", if_range="W/" + TAG), 200),
        (sent(range="bytes=0-1", if_range=f'"{HEX}-br"'), 200),
        (sent(range="bytes=0-1", if_range=DATE), 206),
        (sent(range="bytes=0-1", if_range=AFTER), 200),
        (sent(range="bytes=99-", if_range='"x"'), 200),
        (sent(if_range='"x"'), 200),
    ],
)
def test_conditional_headers_are_evaluated_in_rfc_9110_order(asked: KnownFields, status: int) -> None:
    assert evaluate_conditions(SHOWN, asked, "GET").status == status
    assert evaluate_conditions(SHOWN, asked, "HEAD").status == (200 if status == 206 else status)


@pytest.mark.parametrize("field", ["yesterday", "", "0", FOREVER, FOREVER.replace("1995", "9" * 20)])
def test_condition_with_an_invalid_date_returns_the_full_page(field: str) -> None:
    assert evaluate_conditions(SHOWN, sent(if_modified_since=field), "GET").status == 200
    assert evaluate_conditions(SHOWN, sent(if_unmodified_since=field), "GET").status == 200
    assert evaluate_conditions(SHOWN, sent(range="bytes=0-1", if_range=field), "GET").status == 200


def test_etag_of_any_supported_encoding_matches_the_page() -> None:
    for tag in (TAG, f'"{HEX}-br"', f'"x", "{HEX}-gzip"', f'"{HEX}-br-{HEX[:16]}"', "*", '"x",*'):
        assert etag_matches_page(tag, HEX, weakly=False)
        assert etag_matches_page(tag, HEX, weakly=True)
    assert etag_matches_page(f"W/{TAG}", HEX, weakly=True)
    assert not etag_matches_page(f"W/{TAG}", HEX, weakly=False)
    assert not etag_matches_page(f'"{HEX}-deflate", "{HEX[:-1]}"', HEX, weakly=True)


# -- dates ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("field", [DATE, "Sunday, 06-Nov-94 08:49:37 GMT", "Sun Nov  6 08:49:37 1994"])
def test_all_three_http_date_formats_are_parsed(field: str) -> None:
    assert parse_http_date(field) == datetime(1994, 11, 6, 8, 49, 37, tzinfo=UTC)


DATE_PARTS = st.sampled_from(
    ["Sun,", "06", "Nov", "06-Nov-94", "1994", "0001", "9999", "08:49:37", "99:99", "GMT", "+0000", "-2359",
     "+2359", "9" * 30, "-", ":", "(", '"', "٣", ""]
)  # fmt: skip


@given(st.text() | st.lists(DATE_PARTS, max_size=8).map(" ".join))
@example(FOREVER)
@example("Mon, 01 Jan 0001 00:00:00 +2359")
def test_date_parser_returns_a_utc_date_or_none_for_any_text(field: str) -> None:
    found = parse_http_date(field)
    assert found is None or found.tzinfo is UTC


def test_http_date_formats_extreme_and_negative_timestamps() -> None:
    assert http_date(-62_135_596_800) == "Mon, 01 Jan 0001 00:00:00 GMT"
    assert http_date(253_402_300_799) == "Fri, 31 Dec 9999 23:59:59 GMT"
    assert http_date(-0.5) == "Wed, 31 Dec 1969 23:59:59 GMT"


# -- types and charsets ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "stored", "expected"),
    [
        ("/a.html", "text/plain", "text/plain"),
        ("/a.m4a", "application/octet-stream", "audio/mp4"),
        ("/a.html", "", "text/html"),
        ("/a.html", "text/plain\r\nx: y", "text/html"),
        ("/a", "application/octet-stream", "application/octet-stream"),
    ],
)
def test_page_type_uses_the_suffix_if_the_stored_type_is_generic_or_invalid(
    name: str, stored: str, expected: str
) -> None:
    assert page_type(record(name, stored)) == expected


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("text/html", "text/html; charset=utf-8"),
        ("text/html;", "text/html; charset=utf-8"),
        ("text/javascript", "text/javascript; charset=utf-8"),
        ("application/json", "application/json; charset=utf-8"),
        ("image/svg+xml", "image/svg+xml; charset=utf-8"),
        ("text/markdown; variant=GFM", "text/markdown; variant=GFM; charset=utf-8"),
        ("text/html; charset=ISO-8859-1", "text/html; charset=ISO-8859-1"),
        ("text/html;Charset = latin1", "text/html;Charset = latin1"),
        ("image/png", "image/png"),
        ("application/octet-stream", "application/octet-stream"),
    ],
)
def test_utf8_charset_is_added_only_to_text_types_without_a_charset(kind: str, expected: str) -> None:
    assert with_charset(kind, is_utf8=True) == expected
    assert with_charset(kind, is_utf8=False) == kind


GREETING = "Grüße"


@pytest.mark.parametrize(
    ("head", "kind", "expected"),
    [
        (GREETING.encode(), "text/plain", True),
        (b"", "text/html", True),
        (GREETING.encode("latin1"), "text/html", False),
        (GREETING.encode("utf-16"), "text/html", False),
        ("plain".encode("utf-16-le"), "text/html", False),
        (GREETING.encode(), "image/png", False),
        (b"<html><head><meta charset=utf-8>", "text/html", True),
        (b"<META CHARSET='UTF-8'/>", "text/html", True),
        (b'<meta charset="windows-1251">', "text/html", False),
        (b'<meta http-equiv="Content-Type" content="text/html; charset=iso-8859-1">', "text/html", False),
        (b'<meta name="a" content="b">\n<meta\ncharset = shift_jis >', "text/html", False),
        (b"<!-- <meta charset=latin1> --><meta charset=utf-8>", "text/html", True),
        (b"\xef\xbb\xbf<meta charset=latin1>", "text/html", True),  # the mark goes before what is written
        (b" " * 1_024 + b"<meta charset=latin1>", "text/html", True),  # browsers look no further
        (b'<?xml version="1.0" encoding="ISO-8859-1"?><rss/>', "application/rss+xml", False),
        (b'<?xml version="1.0" encoding="UTF-8"?><rss/>', "application/rss+xml", True),
        (b'@charset "iso-8859-1";', "text/css", False),
        (b"Write <meta charset=latin1>: " + GREETING.encode(), "text/plain", True),
    ],
)
def test_utf8_detection_checks_the_bytes_and_the_declared_charset(
    head: bytes, kind: str, expected: bool
) -> None:
    assert is_utf8(head, True, kind) is expected


def test_truncated_character_counts_as_utf8_only_in_a_partial_body() -> None:
    head = GREETING.encode()[:3]
    assert is_utf8(head, False, "text/plain")
    assert not is_utf8(head, True, "text/plain")


# -- headers -------------------------------------------------------------------------------------------


def headers_of(shown: Representation, asked: KnownFields = ANYHOW, **more: bool) -> dict[str, str]:
    found = page_headers(shown, evaluate_conditions(shown, asked, "GET"), **more)
    assert len(dict(found)) == len(found)
    return dict(found)


def test_full_response_has_the_default_headers() -> None:
    assert headers_of(SHOWN) == {
        "content-type": "text/plain; charset=utf-8",
        "content-length": "10",
        "cache-control": "no-cache",
        "etag": TAG,
        "last-modified": DATE,
        "accept-ranges": "bytes",
        "access-control-allow-origin": "*",
        "access-control-expose-headers": "Accept-Ranges, Content-Length, Content-Range, ETag",
        "x-content-type-options": "nosniff",
    }
    assert headers_of(SHOWN, immutable=True)["cache-control"] == "max-age=31536000, immutable"


def test_range_response_has_content_range_and_the_partial_length() -> None:
    part = headers_of(SHOWN, sent(range="bytes=2-4"))
    assert part == headers_of(SHOWN) | {"content-range": "bytes 2-4/10", "content-length": "3"}
    assert headers_of(SHOWN, sent(range="bytes=10-"))["content-range"] == "bytes */10"


def test_compressed_response_has_its_own_etag_and_no_accept_ranges() -> None:
    plain, encoded = (
        headers_of(shown_as(LARGE, True)),
        headers_of(shown_as(LARGE, True, "br", 700)),
    )
    assert (encoded["etag"], encoded["content-length"]) == (f'"{HEX}-br"', "700")
    assert encoded["content-encoding"] == "br"
    assert "accept-ranges" not in encoded
    assert (plain["etag"], plain["content-length"], plain["accept-ranges"]) == (TAG, "5000", "bytes")
    assert "content-encoding" not in plain


def test_conditions_are_evaluated_before_a_page_is_compressed() -> None:
    shown = shown_as(LARGE, True, "zstd")
    assert evaluate_conditions(shown, sent(if_none_match=f'"{HEX}-zstd"'), "GET").status == 304
    assert evaluate_conditions(shown, sent(range="bytes=0-1"), "GET") == ConditionResult(200, 0, -1)
    assert "content-length" not in headers_of(shown)


@pytest.mark.parametrize(
    "asked",
    [
        ANYHOW,
        sent(if_none_match="*"),
        sent(if_match='"x"'),
        sent(range="bytes=1-"),
    ],
)
def test_every_response_for_a_compressible_page_varies_on_accept_encoding(asked: KnownFields) -> None:
    assert headers_of(shown_as(LARGE, True), asked)["vary"] == "accept-encoding"
    assert "vary" not in headers_of(SHOWN, asked)


def test_not_modified_response_has_cache_headers_but_no_content_headers() -> None:
    assert headers_of(shown_as(LARGE, True, "br"), sent(if_none_match="*")) == {
        "cache-control": "no-cache",
        "etag": f'"{HEX}-br"',
        "vary": "accept-encoding",
        "access-control-allow-origin": "*",
        "access-control-expose-headers": "Accept-Ranges, Content-Length, Content-Range, ETag",
        "x-content-type-options": "nosniff",
    }


def test_site_headers_override_the_default_headers() -> None:
    own = [("cache-control", "max-age=60"), ("content-type", "text/x"), ("link", "</a>"), ("link", "</b>")]
    shown, removed = shown_as(LARGE, True), frozenset({"access-control-allow-origin", "vary"})
    found = page_headers(shown, ConditionResult(200, 0, 5_000), own, removed)
    assert [each for each in found if each in own] == own
    names = [name for name, _ in found if name != "access-control-expose-headers"]
    assert sorted(names) == sorted(
        ["cache-control", "content-type", "link", "link", "accept-ranges", "content-length", "etag",
         "last-modified", "vary", "x-content-type-options"]
    )  # fmt: skip
    same = page_headers(shown, ConditionResult(304, 0, 0), own, removed)
    assert ("cache-control", "max-age=60") in same
    assert "content-type" not in dict(same)
    assert page_headers(shown, ConditionResult(412, 0, 0), own) == page_headers(
        shown, ConditionResult(412, 0, 0)
    )


@pytest.mark.parametrize(
    ("fields", "will_do"),
    [
        ({}, True),
        ({"range": "bytes=0-1"}, True),
        ({"if-none-match": TAG}, True),
        ({"if-none-match": f'W/"{HEX}-gzip", "x"', "if-modified-since": "yesterday"}, True),
        ({"if-none-match": '"another"'}, False),
        ({"if-modified-since": "yesterday"}, False),
        ({"if-match": TAG}, False),
        ({"range": "bytes=0-1", "if-range": TAG}, False),
        ({"cache-control": "max-age=0"}, False),
    ],
)
def test_stale_page_is_not_allowed_if_the_client_may_have_a_newer_version(
    fields: dict[str, str], will_do: bool
) -> None:
    assert may_be_old(fields, bytes.fromhex(HEX)) == will_do
