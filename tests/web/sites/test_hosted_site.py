"""Sites that were made for other static hosts, by a gateway of each mode and at a web server's own port.

Each of cases/ says in its RIGHT.txt what is right. SITE has all of that in one, and more.
"""

# ruff: noqa: F811

import gzip
from collections.abc import Iterator
from pathlib import Path

import brotli
import pytest

from dws.access.site_rules import FILE_MAX_BYTES
from dws.protocol.config import PROXY, REDIRECT
from dws.web.base.content.bodies import TEXT_MAX
from tests.access.test_basic_auth import basic
from tests.support.launcher.launch import Cluster, SupervisedCluster, launch
from tests.web.sites.client import follow, version_path
from tests.web.sites.protocols import HTTP1, HTTP2, flags_for
from tests.web.sites.test_browser import Browser, browser, chromium  # noqa: F401, fixtures

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

CASES = Path(__file__).with_name("cases")
ANN = basic("ann:secret")
INSIDE = b"<title>inside</title>"
LOCKED = b"/*\n  Basic-Auth: ann:secret\n"
SITE = {
    "/_headers": b"""\
/admin/*
  Basic-Auth: ann:secret
  Cache-Control: public, max-age=600
/files/plan
  Basic-Auth: ann:secret
/assets/*
  Cache-Control: max-age=31536000, immutable
/*.js.gz
  Content-Encoding: gzip
  Set-Cookie: a=b
""",
    "/_redirects": b"/door /admin/ 200\n/raw/* /:splat 200\n/assets/* /index.html 200\n",
    "/.env": b"KEY=example",
    "/.well-known/apple-app-site-association": b"{}",
    "/index.html": b"<title>home</title><script src=/game.js.gz></script><script src=/app.js></script>",
    "/404.html": b"<title>not here</title>",
    "/about.html": b"<title>about</title>",
    "/both": b"by its name",
    "/both.html": b"by its ending",
    "/old/index.htm": b"<title>old</title>",
    "/game.js.gz": gzip.compress(b"game = 'runs'"),
    "/app.js": b"app = 'plain'",
    "/app.js.br": brotli.compress(b"app = 'plain'"),
    "/admin/index.html": INSIDE,
    "/files/open.txt": b"0123456789",
    "/files/plan.html": INSIDE,
    "/files/plan.html.gz": gzip.compress(INSIDE),
    "/www/_headers": LOCKED,
    "/www/index.html": INSIDE,
}


def deploy(cluster: Cluster, pages: dict[str, bytes]) -> list[str]:
    """In place of all that was there. The URLs of the gateway and the web servers."""
    cluster.admin.remove([record.name for record in cluster.admin.list()])
    cluster.admin.put(pages)
    fronts = [cluster.gateway, *cluster.http_endpoints().values()]
    for front in fronts:
        follow(f"{front}/none")  # a page that is missing has the rules read at once
    return fronts


@pytest.fixture(
    scope="module",
    params=[(PROXY, HTTP1), (REDIRECT, HTTP2), pytest.param((REDIRECT, HTTP1), marks=pytest.mark.release)],
    ids="-".join,
)
def cluster(request, tmp_path_factory) -> Iterator[Cluster]:
    mode, protocol = request.param
    data = tmp_path_factory.mktemp("hosted") / "data"
    flags = ["--listings", *flags_for(protocol, data.parent)]
    with launch(data, *flags, layout=SupervisedCluster) as running:
        if mode == PROXY:
            flags += ["--mode", PROXY, "--site", "www.example.org=/www"]
            running.gateway = running.serve("gateway", PROXY, *flags)
        yield running


@pytest.fixture
def fronts(cluster: Cluster) -> list[str]:
    return deploy(cluster, SITE)


@pytest.mark.parametrize(
    ("case", "path", "status", "page", "header", "value"),
    [
        ("basic-auth-header", "/admin/", 401, None, "basic-auth", None),
        ("clean-urls", "/about", 200, "/about.html", "cache-control", "no-cache"),
        ("clean-urls", "/old", 200, "/about.html", "cache-control", "no-cache"),
        ("missing-asset-immutable", "/assets/gone.js", 404, "/404.html", "cache-control", "no-cache"),
        ("precompressed", "/game.js.gz", 200, "/game.js.gz", "content-encoding", "gzip"),
    ],
)
def test_sites_built_for_other_static_hosts_get_the_expected_responses(
    cluster, case, path, status, page, header, value
):
    site = CASES / case / "site"
    pages = {f"/{file.relative_to(site)}": file.read_bytes() for file in site.rglob("*") if file.is_file()}
    for front in deploy(cluster, pages):
        answer = follow(front + path, Accept_Encoding="gzip, br")
        assert (answer.status, answer.headers[header]) == (status, value)
        assert page is None or answer.body == pages[page]


def test_uploaded_site_with_header_and_redirect_rules_works_in_a_browser(cluster, browser: Browser, tmp_path):
    for name, body in SITE.items():
        file = tmp_path / f"site{name}"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(body)
    told = cluster.command("put", tmp_path / "site", "--to", "/", "--delete", "-y").output
    assert ".env" in told and "--include-hidden" in told
    for output in (told, cluster.command("doctor", check=False).output):
        assert "_headers" in output and "line 10" in output and "ann:secret" not in output
    servers = list(cluster.http_endpoints().values())
    for front in (cluster.gateway, *servers):
        assert follow(f"{front}/_headers").status == 404

    driver = browser.driver

    def fetched(url: str, then: str, options: str = "{}"):
        return driver.execute_script(f"return fetch(arguments[0], {options}).then(it => {then})", url)

    for path, title in {"/about": "about", "/about.html": "about", "/old": "old", "/": "home"}.items():
        driver.get(cluster.gateway + path)
        assert driver.title == title
    assert driver.execute_script("return [game, app]") == ["runs", "plain"]
    assert "home" in fetched("/assets/late.js", "it.text()")
    cluster.admin.put({"/assets/late.js": b"there again"})
    assert fetched("/assets/late.js", "it.text()") == "there again"
    assert "immutable" in fetched("/assets/late.js", "it.headers.get('cache-control')")
    kind = fetched("/.well-known/apple-app-site-association", "it.headers.get('content-type')")
    assert kind.startswith("application/json")
    other = next(each for each in servers if not driver.current_url.startswith(each))
    read = "['content-range', 'content-length', 'accept-ranges', 'etag'].map(name => it.headers.get(name))"
    *part, tag = fetched(f"{other}/files/open.txt", read, "{headers: {range: 'bytes=2-3'}}")
    assert part == ["bytes 2-3/10", "2", "bytes"] and tag
    assert fetched("/admin/", "it.status", "{credentials: 'omit'}") == 401
    driver.get(cluster.gateway.replace("//", "//ann:secret@") + "/admin/")
    assert driver.title == "inside"


def test_password_is_required_on_every_route_to_a_protected_page(cluster, fronts):
    paths = [
        "/admin", "/admin/", "/admin/index", "/admin/index.html", "//admin/./", "/x/../%61dmin%2F", "/door",
        "/raw/admin/", "/files/plan", "/files/plan.html", "/files/plan.html.gz", "/www/", "/raw/www/",
        version_path(cluster, "/admin/index.html"), version_path(cluster, "/www/index.html"),
    ]  # fmt: skip
    for url in (front + path for front in fronts for path in paths):
        status, headers, _ = follow(url, Authorization=ANN)  # first, so that it is in memory
        assert (status, headers["cache-control"], headers["basic-auth"]) == (200, "private, no-cache", None)
        for fields in (
            {}, {"method": "HEAD"}, {"Range": "bytes=0-1"}, {"If_None_Match": headers["etag"]},
            {"Accept_Encoding": "gzip"}, {"Authorization": basic("ann:wrong")},
        ):  # fmt: skip
            assert follow(url, **fields).status == 401, (url, fields)
    for path in ("/admin/none", "/_dws/why/admin/", "/_dws/why/www/index.html"):
        assert follow(cluster.gateway + path).status == 401
    assert follow(f"{cluster.gateway}/", Host="www.example.org").body != INSIDE
    assert b"/admin/index.html" not in follow(f"{cluster.gateway}/_dws/status").body
    listing = follow(f"{cluster.gateway}/files/").body
    assert b"open.txt" in listing and b"plan" not in listing


def test_headers_and_redirects_files_are_never_served(cluster, fronts):
    paths = (
        "/_headers",
        "/%5Fredirects",
        "/raw/_headers",
        "/www/_headers",
        version_path(cluster, "/_headers"),
    )
    assert {follow(front + path, Authorization=ANN).status for front in fronts for path in paths} == {404}


def test_password_change_applies_to_the_next_request(cluster, fronts):
    for text, status in [(b"", 200), (LOCKED, 401), (b"", 200), (b"#" * (FILE_MAX_BYTES + 1), 403)]:
        cluster.admin.put({"/_headers": text})
        assert {follow(f"{front}/about.html").status for front in fronts * 3} == {status}


def test_exact_name_wins_and_encoding_rules_follow_the_served_page(fronts):
    for front in fronts:
        assert follow(f"{front}/both").body == SITE["/both"]
        assert follow(f"{front}/about.html?v=9.99").body == SITE["/about.html"]
        for path in ("/gone.js.gz", "/assets/gone.js.gz"):
            assert follow(front + path).headers["content-encoding"] is None
        assert follow(f"{front}/raw/game.js.gz").headers["content-encoding"] == "gzip"


@pytest.mark.parametrize("size", [1_000, TEXT_MAX + 1])
def test_precompressed_file_is_served_if_accepted_and_not_outdated(cluster, size):
    body = b"a" * size
    packed = gzip.compress(body, mtime=1)
    urls = [f"{front}/a.js" for front in deploy(cluster, {"/a.js": body, "/a.js.gz": packed})]
    for url in urls * 2:
        _, headers, sent = follow(url, Accept_Encoding="br, gzip")
        assert (sent, headers["content-encoding"], headers["vary"]) == (packed, "gzip", "accept-encoding")
        assert headers["content-type"] == "text/javascript; charset=utf-8"
        assert follow(url, Accept_Encoding="gzip", If_None_Match=headers["etag"]).status == 304
        assert follow(url, Accept_Encoding="gzip", Range="bytes=0-1").body == b"aa"
        assert follow(url, "HEAD").headers["content-length"] == str(size)
    cluster.admin.put({"/a.js": b"b" * size})
    assert all(follow(url, Accept_Encoding="gzip").body != packed for url in urls)


@pytest.mark.parametrize("size", [1_000, TEXT_MAX + 1])
def test_a_replaced_or_removed_precompressed_file_is_not_served(cluster, size):
    body = b"a" * size
    old, right = gzip.compress(body, mtime=2), gzip.compress(body, 0, mtime=1)
    urls = [f"{front}/a.js" for front in deploy(cluster, {"/a.js": body, "/a.js.gz": old})]
    # Several times, so that each level of caching has the response.
    [tag] = {follow(url, Accept_Encoding="gzip").headers["etag"] for url in urls * 4}
    cluster.admin.put({"/a.js.gz": right})
    for url in urls * 4:
        assert follow(url, Accept_Encoding="gzip").body == right
        assert follow(url, Accept_Encoding="gzip", If_None_Match=tag).status == 200
    cluster.admin.put({"/a.js.gz": (wrong := gzip.compress(b"b" * size, 0))})
    assert wrong not in [follow(url, Accept_Encoding="gzip").body for url in urls]
    cluster.admin.remove(["/a.js.gz"])
    assert right not in [follow(url, Accept_Encoding="gzip").body for url in urls]


@pytest.mark.parametrize("successor", [{}, {"/www/index.html": b"public now"}])
def test_old_version_stays_inaccessible_after_its_password_is_removed(cluster, fronts, successor):
    protected, public = version_path(cluster, "/www/index.html"), version_path(cluster, "/about.html")
    for front in fronts:
        assert follow(front + protected, Authorization=ANN).body == INSIDE
        assert follow(f"{front}/about.html").status == 200
    cluster.admin.remove(["/www/index.html", "/www/_headers", "/about.html"])
    if successor:
        cluster.admin.put(successor)
    assert {follow(front + protected).status for front in fronts * 2} == {404}
    # A Range request has no cached response, and the store's index may not list so young a page yet.
    for fields in ({"Range": "bytes=0-"}, {}):
        assert {follow(front + public, **fields).body for front in fronts[1:]} == {SITE["/about.html"]}
