"""Paths of URLs: what they are without dot segments, and which page they name."""

import pytest

from dws.protocol.addresses import url_path
from dws.protocol.limits import NAME_MAX_BYTES
from dws.protocol.urls import is_reserved, name_error_status, normalize_path, page_name_error


@pytest.mark.parametrize(
    ("path", "wanted"),
    [
        ("/", "/"),
        ("", "/"),
        ("/a", "/a"),
        ("/a/", "/a/"),
        ("/a/./b", "/a/b"),
        ("/./Packages", "/Packages"),
        ("/a/b/../c", "/a/c"),
        ("/a/b/..", "/a/"),
        ("/a/.", "/a/"),
        ("/..", "/"),
        ("/../../etc/passwd", "/etc/passwd"),
        ("//evil.example/a", "/evil.example/a"),
        ("/a//b///c", "/a/b/c"),
        ("/a/..b/.c/d..", "/a/..b/.c/d.."),
        ("/a b/ü", "/a b/ü"),
    ],
)
def test_dot_segments_are_resolved_as_browsers_do(path: str, wanted: str) -> None:
    assert normalize_path(path) == wanted
    assert normalize_path(wanted) == wanted


def test_only_health_and_dws_paths_are_reserved() -> None:
    assert all(map(is_reserved, ("/health", "/_dws", "/_dws/", "/_dws/x")))
    assert not any(map(is_reserved, ("/", "/healthy", "/_dwsx", "/a/_dws/x")))


def test_invalid_page_name_has_an_error_message_and_an_http_status() -> None:
    assert page_name_error("/fine") is None
    assert page_name_error("/a\ufffd") is None and name_error_status("/a\0") == 400
    long = "/" + "ü" * (NAME_MAX_BYTES // 2)
    assert page_name_error(long) and name_error_status(long) == 414


def test_url_path_percent_encodes_only_unsafe_characters() -> None:
    assert url_path("/a b/ü?#%41\r\n") == "/a%20b/%C3%BC%3F%23%2541%0D%0A"
    assert url_path("/-._~!$&'()*+,;=:@") == "/-._~!$&'()*+,;=:@"
