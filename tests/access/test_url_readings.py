"""The readings of a path, compared with how several kinds of server resolve it."""

import posixpath
import re
from urllib.parse import unquote, urljoin, urlsplit

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dws.access.url_readings import other_readings
from dws.protocol.urls import normalize_path


def readings(raw):
    return other_readings(raw, unquote(raw))


@pytest.mark.parametrize(
    ("raw", "expected"),
    [
        ("/a/b..c/..d/e%2Ff//g", set()),
        ("/admin/../open", {"/admin/"}),
        ("/view/..%2Fnotes.md", {"/view/"}),
        ("/x%2Fy/../admin", {"/x/y/", "/admin"}),
        ("/x//../admin", {"/x/", "/x/admin"}),
        ("/open/..;/admin", {"/open/", "/admin"}),
        ("/a;x/b/..;", {"/a", "/a/b/", "/a;x", "/a;x/b/"}),
        ("/open/..\\admin", {"/open/", "/admin"}),
        ("//host/admin", {"/admin"}),
        ("".join(f"/{it}/.." for it in range(20)), None),
        ("/../" + "a" * 3000, None),
    ],
)
def test_path_has_the_readings_of_lenient_and_strict_servers(raw, expected):
    assert readings(raw) == expected


def servers(raw):
    """Yield the path that nginx, a URL library and Tomcat each take a target for."""
    yield posixpath.normpath("/" + unquote(raw).lstrip("/"))
    if not raw.startswith("//") and "//" not in raw:
        yield unquote(urlsplit(urljoin("http://a", raw.replace("%2e", "."))).path)
    yield posixpath.normpath("/" + unquote(re.sub(";[^/]*", "", raw)).lstrip("/"))


@given(st.lists(st.sampled_from(["a", "b", "..", "%2e%2e", ".", "", "a%2Fb", "..%2F", "..;"]), max_size=6))
def test_every_path_that_a_server_resolves_is_a_reading(segments):
    raw = "/" + "/".join(segments)
    if (found := readings(raw)) is not None:
        known = {it.rstrip("/") for it in (*found, normalize_path(unquote(raw)))}
        assert {normalize_path(it).rstrip("/") for it in servers(raw)} <= known
