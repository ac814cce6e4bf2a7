"""What a gateway and a web server show of releases, which the test stores by itself."""

import gzip
import json
import time
from pathlib import Path
from tempfile import mkdtemp
from urllib.parse import urlsplit

import pytest
import zstandard
from blake3 import blake3

import dws
from dws.protocol.releases import (
    File,
    Release,
    SiteState,
    blob_name,
    pack_manifest,
    pack_state,
    preview_path,
    state_name,
)
from tests.support.launcher.cluster import new_name
from tests.support.launcher.launch import Cluster, launch
from tests.web.sites.client import Answer, ask, version_path
from tests.web.sites.released_site import Build

pytest.importorskip("werkzeug")
pytestmark = pytest.mark.slow

HASHED = "/assets/index-B0nP39Vb.js"
FOR_GOOD = "max-age=31536000, immutable"
SCRIPT = {"sec_fetch_dest": "script"}
LOCKED = b"/*\n  Basic-Auth: a:b\n"


def ask_server(url: str, method: str = "GET", **fields: str) -> Answer:
    """Follow a gateway's redirect to a web server, but no redirect within a site."""
    answer = ask(url, method, **fields)
    location = answer.headers.get("location", "")
    return ask_server(location, method, **fields) if location.startswith("http") else answer


class Site:
    def __init__(self, cluster: Cluster, prefix: str) -> None:
        self.cluster, self.prefix, self.state = cluster, prefix, SiteState()
        self.put = cluster.admin.put

    def deploy(self, files: dict[str, bytes], *, is_shown: bool = True) -> None:
        """Without files: the ordinary pages."""
        manifest, blobs = pack_manifest({at: File(blake3(it).digest(), len(it)) for at, it in files.items()})
        self.put(
            {blob_name(self.prefix, blake3(it).digest()): it for it in [*files.values(), *blobs.values()]}
        )
        number = self.state.last_number + 1
        self.state = self.state.adding(Release(0, manifest if files else b"", f"secret{number}", 0))
        self.show(number if is_shown else self.state.shown)

    def show(self, number: int) -> None:
        self.state = self.state.showing(number, time.time())
        self.put({state_name(self.prefix): pack_state(self.state)})

    def get(self, path: str, **fields: str) -> Answer:
        """The long way, the shortcut and the replay agree."""
        answers = [ask_server(self.cluster.gateway + self.prefix + path, **fields) for _ in range(4)]
        for each in answers:
            del each.headers["date"]
        assert len({(each.status, each.body, str(each.headers)) for each in answers}) == 1
        return answers[0]


@pytest.fixture
def site(cluster: Cluster) -> Site:
    return Site(cluster, f"/{new_name()}")


def test_assets_match_their_page_across_a_deploy_and_a_rollback(site: Site) -> None:
    site.deploy({"/index.html": b"page", "/a.js": b"one", "/old.js": b"old", "/old.html": b"old"})
    page, one = site.get("/"), site.get("/a.js")
    assert site.get("/a.js", cookie=page.cookie).body == b"one"
    site.deploy({"/index.html": b"page", "/a.js": b"two"})
    assert site.get("/a.js", if_none_match=one.headers["etag"]).body == b"two"
    pinned = site.get("/a.js", cookie=page.cookie)
    assert (pinned.body, pinned.headers["cache-control"]) == (b"one", "private, no-cache")
    assert (site.get("/old.js", **SCRIPT).body, site.get("/old.html", **SCRIPT).status) == (b"old", 404)
    again = site.get("/", cookie=page.cookie, if_none_match=page.headers["etag"])
    assert (again.status, site.get("/a.js", cookie=again.cookie).body) == (304, b"two")
    site.show(1)
    assert site.get("/a.js", if_modified_since="Fri, 01 Jan 2100 00:00:00 GMT").body == b"one"


def test_removed_image_is_served_only_to_a_browser_that_had_its_release(site: Site) -> None:
    site.deploy({"/index.html": b"one", "/a.png": b"old"})
    first = site.get("/").cookie
    site.deploy({"/index.html": b"two"})
    jar = "; ".join(it.partition(";")[0] for it in site.get("/", cookie=first).headers.get_all("set-cookie"))
    for cookie in (first, jar):
        image = site.get("/a.png", cookie=cookie, sec_fetch_dest="image")
        assert (image.body, image.headers["cache-control"]) == (b"old", "private, no-cache")
    for cookie in ("", site.get("/").cookie):
        assert site.get("/a.png", cookie=cookie, sec_fetch_dest="image", referer="http://h/").status == 404


def test_rollback_leaves_an_open_page_its_assets_and_data_but_no_removed_document(site: Site) -> None:
    site.deploy({"/index.html": b"one", "/data.json": b"one"})
    site.deploy(dict.fromkeys(("/index.html", "/data.json", "/a.png", "/List.csv", "/pay.html"), b"two"))
    fields = {"cookie": site.get("/").cookie, "referer": "http://h/"}
    site.put({state_name(site.prefix): pack_state(site.state.rolled_back(None, time.time()))})
    assert [site.get(it, **fields).body for it in ("/data.json", "/a.png")] == [b"two", b"two"]
    assert {site.get(it, **fields).status for it in ("/List.csv", "/list.csv", "/pay", "/pay.html")} == {404}


def test_stale_archive_is_served_only_under_its_own_name(site: Site) -> None:
    stale, current = gzip.compress(b"2026"), zstandard.compress(b"2027")
    site.deploy({"/a.csv": b"2027", "/a.csv.gz": stale, "/a.csv.br": b"invalid", "/a.csv.zst": current})
    assert site.get("/a.csv", accept_encoding="br, gzip").body == b"2027"
    assert site.get("/a.csv", accept_encoding="br, zstd").body == current
    archive = site.get("/a.csv.gz", accept_encoding="gzip")
    assert (archive.body, archive.headers["content-encoding"]) == (stale, None)


def test_release_applies_its_own_rules_and_static_site_conventions(site: Site) -> None:
    packed, large = gzip.compress(b"same"), bytes(2_000_000)
    site.deploy({
        "/about.html": b"same", "/d/a.css": b"same", "/d/a.css.gz": packed, "/404.html": b"none",
        "/_redirects": b"/old /about\n/app/* /about.html 200", "/_headers": b"/about\n  X-A: 1",
        "/v.mp4": large, "/empty": b"",
    })  # fmt: skip
    types = [site.get(path).headers.get_content_type() for path in ("/about", "/d/a.css", "/v.mp4")]
    assert types == ["text/html", "text/css", "video/mp4"]
    assert site.get("/about").headers["x-a"] == "1"
    assert site.get("/d/a.css", accept_encoding="gzip").body == packed
    assert site.get("/old").headers["location"] == f"{site.prefix}/about"
    got = [site.get(path)[::2] for path in ("/app/x", "/_headers", "/empty")]
    assert got == [(200, b"same"), (404, b"none"), (200, b"")]
    listing = site.get("/").body
    assert b'"./d/"' in listing and b'"./about.html"' in listing and b'"./_' not in listing
    site.deploy({"/about.html": b"same"})
    assert (site.get("/about").headers["x-a"], site.get("/old").status) == (None, 404)


def test_old_release_cookie_does_not_bypass_a_password(site: Site) -> None:
    site.deploy({"/index.html": b"", "/a.js": b"open", "/d/b.js": b"closed", "/d/_headers": LOCKED})
    cookie = site.get("/").cookie
    site.deploy({"/index.html": b""})
    assert (site.get("/a.js", **SCRIPT).status, site.get("/d/b.js", **SCRIPT).status) == (200, 401)
    site.deploy({"/index.html": b"", "/_headers": LOCKED})
    assert (site.get("/").status, site.get("/a.js", cookie=cookie).status) == (401, 401)
    assert site.get("/a.js", cookie=cookie, authorization="Basic YTpi").body == b"open"


def test_preview_is_visible_only_through_its_secret_url(site: Site) -> None:
    site.deploy({"/index.html": b"shown"})
    site.deploy({"/index.html": b"next", "/new.js": b""}, is_shown=False)
    address = site.cluster.gateway + preview_path(site.prefix, site.state.releases[1])
    assert site.get("/", cookie=ask_server(address).cookie).body == b"next"
    assert (site.get("/").body, site.get("/new.js").status, ask_server(f"{address}x").status) == (
        b"shown",
        404,
        404,
    )
    assert "Max-Age=0" in site.get("/_dws-releases/preview/off").headers["set-cookie"]


def test_no_route_serves_pages_outside_the_release(site: Site) -> None:
    page, late, state = f"{site.prefix}/a.html", f"{site.prefix}/late.js", state_name(site.prefix)
    site.put({page: b"ordinary"})
    assert site.get("/a.html").body == b"ordinary"
    site.deploy({})
    site.deploy({"/a.html": b"released"})
    site.put({late: b""})
    assert (site.get("/a.html").body, site.get("/late.js").status) == (b"released", 404)
    assert site.get("/late.js", sec_fetch_dest="script").status == 404
    gateway, paths = site.cluster.gateway, [version_path(site.cluster, name) for name in (page, state)]
    paths += [state, state.removesuffix("state"), f"/_dws/why{late}"]
    assert {ask_server(gateway + path).status for path in paths} == {404}
    assert [ask_server(f"{gateway}/_dws/why{name}").status for name in (page, state)] == [200, 400]
    assert {ask_server(gateway + state, method).status for method in ("PUT", "DELETE")} == {400}
    site.show(1)
    assert site.get("/a.html").body == b"ordinary"
    assert b"_dws-releases" not in site.get("/").body


def test_prefetch_uses_the_release_of_the_open_page(site: Site) -> None:
    site.deploy({"/index.html": b"one", "/old.js": b"old"})
    fields = {"cookie": site.get("/").cookie, "accept": "text/html,*/*", "sec_purpose": "prefetch"}
    site.deploy({"/index.html": b"two"})
    answers = [site.get(path, **fields) for path in ("/old.js", "/")]
    assert [(each.body, each.headers["set-cookie"]) for each in answers] == [(b"old", None), (b"one", None)]
    assert site.get("/", sec_fetch_dest="document", **fields).body == b"two", "as from the address bar"


def test_rollback_of_a_header_rule_changes_the_etag(site: Site) -> None:
    site.deploy({"/index.html": b"same"})
    site.deploy({"/index.html": b"same", "/_headers": b"/*\n  Content-Security-Policy: script-src 'none'"})
    tag = site.get("/").headers["etag"]
    assert site.get("/", if_none_match=tag).status == 304
    assert site.get("/", if_range=tag, range="bytes=1-")[::2] == (206, b"ame")
    site.show(1)
    assert site.get("/", if_none_match=tag).status == 200


def test_html_page_varies_by_cookie_but_an_asset_does_not(site: Site) -> None:
    site.deploy({"/index.html": b"page" * 99, "/a.js": b"", "/_headers": b"/*\n  Cache-Control: s-maxage=60"})
    assert site.get("/", cookie=site.get("/").cookie).headers.get_all("vary") == ["accept-encoding, cookie"]
    assert site.get("/a.js").headers["vary"] is None


def test_nested_site_also_renews_the_cookie_of_its_parent_site(site: Site) -> None:
    inner = Site(site.cluster, f"{site.prefix}/docs")
    inner.deploy({"/index.html": b"<script src=../a.js></script>"})
    site.deploy({"/index.html": b"one"})
    old = site.get("/").cookie
    site.deploy({"/index.html": b"two"})
    assert site.get("/").headers["set-cookie"] in inner.get("/", cookie=old).headers.get_all("set-cookie")


def test_404_for_a_page_outside_the_release_suggests_a_deploy(site: Site) -> None:
    site.deploy({"/index.html": b""})
    site.put({f"{site.prefix}/late.html": b""})
    missing = site.get("/late.html")
    assert missing.status == 404 and b"dws deploy" in missing.body


def test_a_preview_opens_at_a_host_name_for_a_folder_of_its_site(tmp_path: Path) -> None:
    with launch(tmp_path, "--site", "a.test=/all/0") as cluster:
        build = Build(tmp_path / "site").next()
        report = json.loads(cluster.command("deploy", build, "--to", "/all", "--json", "--preview").stdout)
        led = ask(cluster.gateway + urlsplit(report["preview"]).path, host="a.test")
        assert (led.status, led.headers["location"]) == (302, "/")
        for cookie, status in ((led.cookie, 200), ("", 404)):
            assert ask(f"{cluster.gateway}/0.txt", host="a.test", cookie=cookie).status == status


def test_gateway_serves_assets_directly_for_a_page_that_it_served(site: Site) -> None:
    site.deploy({"/404.html": b"none", "/a.js": b"one"})
    cookie = site.get("/nothing").cookie
    for _ in range(3):
        answer = ask(f"{site.cluster.gateway}{site.prefix}/a.js", cookie=cookie, sec_fetch_dest="script")
        assert (answer.status, answer.body) == (200, b"one")


def test_hashed_asset_is_immutable_only_under_its_own_name_in_the_active_release(site: Site) -> None:
    def caching(path: str = HASHED, **fields: str) -> tuple[int, str]:
        answer = site.get(path, **fields)
        return answer.status, answer.headers["cache-control"]

    site.put({site.prefix + HASHED: b"uploaded"})
    assert caching() == (200, "no-cache")
    rules = f"/latest.js {HASHED} 200\n/spa/* /index.html 200\n/moved/* /:splat 301".encode()
    site.deploy({HASHED: b"one", "/index.html": b"app", "/404.html": b"none", "/_redirects": rules})
    assert caching() == (200, FOR_GOOD)
    assert caching(range="bytes=1-") == (206, FOR_GOOD)
    assert caching(if_none_match=site.get(HASHED).headers["etag"]) == (304, FOR_GOOD)
    assert caching("/latest.js") == caching(f"/spa{HASHED}") == (200, "no-cache")
    assert caching(f"/moved{HASHED}") == (301, "no-cache")
    assert caching(f"/missing{HASHED}") == (404, "no-cache")
    assert caching(accept="text/html") == (200, "no-cache")  # This response sets the release cookie.
    site.deploy({HASHED: b"draft"}, is_shown=False)
    preview = site.get("/_dws-releases/preview/secret2").cookie
    assert caching(cookie=preview) == (200, "private, no-cache")
    site.deploy({"/index.html": b"without assets"})
    assert caching() == (200, "private, no-cache")


def test_site_rules_override_the_lifetime_of_a_hashed_asset(site: Site) -> None:
    for rule, expected in {
        b"X-Other: 1": [FOR_GOOD],
        b"Cache-Control: max-age=60": ["max-age=60"],
        b"! Cache-Control": None,
        b"Expires: 0": ["no-cache"],
        b"Basic-Auth: a:b": ["private, no-cache"],
        b"Basic-Auth: a:b\n  Cache-Control: public, max-age=60": ["private, no-cache"],
    }.items():
        site.deploy({HASHED: b"one", "/_headers": b"/*\n  " + rule})
        assert site.get(HASHED, authorization="Basic YTpi").headers.get_all("cache-control") == expected, rule


@pytest.mark.parametrize("way", ["direct", "gateway"])
def test_deploy_warns_when_a_hashed_name_gets_new_content(cluster: Cluster, tmp_path: Path, way: str) -> None:
    def warns(files: dict[str, str], *, preview: bool = False) -> bool:
        notices.clear()
        build = Path(mkdtemp(dir=tmp_path))
        (build / "assets").mkdir()
        for path, text in (files | {"/index.html": build.name}).items():
            (build / path[1:]).write_text(text)
        site.deploy(build, preview=preview)
        return any(f"old names: {HASHED};" in each for each in notices)

    notices: list[str] = []
    with cluster.client() as client:
        site = dws.Site(client, "/direct", on_notice=notices.append)
        if way == "gateway":
            site = dws.Site.via_gateway(cluster.gateway, "/gateway", "", on_notice=notices.append)
        assert not warns({HASHED: "draft"}, preview=True)
        assert not warns({HASHED: "one"})
        assert warns({HASHED: "two"})
        assert not warns({HASHED: "two"})
        assert not warns({})
        assert warns({HASHED: "three"}, preview=True)
        assert not warns({HASHED: "four", "/_headers": "/assets/*\n  Cache-Control: no-cache"})
