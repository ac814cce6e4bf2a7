"""Previews on their own host names, with a real gateway: over plain HTTP, and with certificates."""

import json
import secrets
import ssl
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from unittest.mock import Mock
from urllib.parse import urlsplit

import msgspec
import pytest
import requests
from selenium.webdriver import Chrome

import dws
from dws.deploy.site import ReleaseInfo
from dws.errors import BadName, BadRequest
from dws.tenancy.certification import ORDERS, PREVIEW_BUDGET
from dws.tenancy.previews import NAMES_PER_WEEK, PreviewBudget
from dws.tenancy.records import CERTIFICATES
from loadgen.bench.self_signed import self_signed
from tests.apps.served import ServedApp
from tests.support import chromium
from tests.support.acme_server import NEW_ORDER
from tests.support.pebble import Pebble, needs_pebble
from tests.support.waiting import WITHIN_S, until
from tests.web.certificates.gateways import PREVIEWS, Site, secure_visit, site_with_previews, visit

pytestmark = pytest.mark.slow

ADMIN_PASSWORD = {"_headers": "/admin/*\n  Basic-Auth: ann:secret\n", "admin/index.html": "admin"}
NETWORK_WORKER = "onfetch = event => event.respondWith(fetch(event.request));"
OFFLINE_WORKER = """
oninstall = event => event.waitUntil(caches.open("site").then(cache => cache.addAll(["/", "/a.js"])));
onfetch = event => event.respondWith(caches.match(event.request.mode == "navigate" ? "/" : event.request));
"""
REGISTER = "await navigator.serviceWorker.register('/sw.js'); await navigator.serviceWorker.ready"
HAS_NO_WORKER = "return !await navigator.serviceWorker.getRegistration()"
CHAT = "return new Promise(done => new WebSocket('/api/chat').onmessage = m => done(m.data))"


def deploy(site: Site, prefix: str, files: dict[str, str], **options: object) -> ReleaseInfo:
    return dws.Site(site.client, prefix).deploy(written(site, files), **options).release


def written(site: Site, files: dict[str, str]) -> Path:
    directory = site.directory / secrets.token_hex(4)
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    return directory


def get(link: str, path: str = "", cookie: str | None = None, method: str = "GET", **options: object):
    """Open a link, or else a path on its host with the cookie that the link sets."""
    url = urlsplit(link)
    headers = {"Host": url.netloc, "Cookie": (url.query if path else "") if cookie is None else cookie}
    target = f"http://127.0.0.1:{url.port}" + (path or f"{url.path}?{url.query}")
    return requests.request(
        method, target, headers=headers, allow_redirects=False, timeout=WITHIN_S, **options
    )


@pytest.fixture(scope="module")
def agency(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with site_with_previews(tmp_path_factory.mktemp("agency")) as site:
        yield site


def test_preview_host_serves_only_its_release_with_its_rules(agency: Site) -> None:
    deploy(agency, "/rules", {"index.html": "live", "live.txt": "live"}, domains=["rules.localhost"])
    files = {"index.html": "next", "_redirects": "/out https://other.example/ 302\n", **ADMIN_PASSWORD}
    made = deploy(agency, "/rules", files, preview=True)
    link, secret = made.preview_url, urlsplit(made.preview_url).query

    front = get(link)
    assert (front.text, front.headers["x-robots-tag"]) == ("next", "noindex")
    assert front.headers["cache-control"] == "private, no-cache"
    assert front.headers["set-cookie"].startswith(f"{secret};")
    moved = get(link, f"/out?a=1&{secret}", cookie="")
    assert moved.headers["location"] == "https://other.example/?a=1"
    assert secret in moved.headers["set-cookie"]
    assert get(link, "/admin/").status_code == 401
    assert get(link, "/admin/", auth=("ann", "secret")).text == "admin"
    hidden = [
        "/live.txt",
        "/_headers",
        "/blog/",
        "/%2e%2e/blog/",
        "/_dws/",
        "/health",
        "/_dws-releases/state",
    ]
    assert {path: get(link, path).status_code for path in hidden} == dict.fromkeys(hidden, 404)
    assert get(link, "/new.txt", method="PUT").status_code == 405

    live = f"http://rules.localhost:{urlsplit(link).port}"
    cookie = get(live, made.preview_path).headers["set-cookie"].partition(";")[0]
    assert (get(live, "/").text, get(live, "/", cookie).text) == ("live", "next")


def test_host_name_alone_opens_no_preview(agency: Site) -> None:
    link, other = (deploy(agency, "/secret", {"index.html": it}, preview=True).preview_url for it in "ab")
    assert (get(link).text, get(other).text) == ("a", "b")
    for wrong in ("", "dws-preview=", urlsplit(other).query):
        assert get(link, f"/?{wrong}", cookie=wrong).status_code == 403
    made_up = get(f"http://www.preview.localhost:{urlsplit(link).port}", "/blog/")
    assert (made_up.status_code, made_up.headers.get("clear-site-data")) == (404, None)


def test_named_preview_keeps_its_host_until_it_is_removed(agency: Site) -> None:
    site = dws.Site(agency.client, "/named")
    first = deploy(agency, "/named", {"index.html": "1"}, preview="feature/x")
    site.release(first.number)
    active = get(first.preview_url)
    assert (active.text, active.headers["cache-control"]) == ("1", "private, no-cache")
    assert deploy(agency, "/named", {"index.html": "2"}, preview="feature/x").preview_url == first.preview_url
    assert get(first.preview_url).text == "2"
    site.remove_preview("feature/x")
    assert get(first.preview_url).status_code == 404


def test_preview_of_a_private_site_opens_once_the_site_has_a_domain(agency: Site) -> None:
    agency.client.create_bucket("closed")
    link = deploy(agency, "/closed", {"index.html": "next"}, preview=True).preview_url
    assert get(link).status_code == 401
    agency.client.add_domain("closed.localhost", to="/closed", allow_public=True)
    assert get(link).text == "next"
    nested = deploy(agency, "/closed/docs", {"index.html": "docs"}, preview=True).preview_url
    assert (urlsplit(nested).path, get(nested).text) == ("/docs/", "docs")


def test_preview_of_a_site_without_a_domain_accepts_full_names(agency: Site) -> None:
    link = deploy(agency, "/base", {"a.css": "a", **ADMIN_PASSWORD}, preview=True).preview_url
    assert get(link, "/base/a.css?v=1").headers["location"] == "/a.css?v=1"
    paths = ("/base/b.css", "/base/_headers", "/base/admin/", "/base/admin/x", "/base//other.example/")
    assert [get(link, path).status_code for path in paths] == [404, 404, 401, 401, 404]


def test_command_line_http_deploy_and_python_show_the_same_link(agency: Site) -> None:
    token = agency.client.create_access_key("links", deploy=["/links/"]).token
    remote = dws.Site.via_gateway(agency.cluster.gateway, "/links", token)
    directory = written(agency, {"index.html": "next"})
    link = remote.deploy(directory, preview="x").release.preview_url
    assert get(link).text == "next"
    assert link in agency.dws("deploy", directory, "--to", "/links", "--preview-name", "x").stdout
    assert [it["preview"] for it in json.loads(agency.dws("releases", "/links", "--json").stdout)] == [link]
    assert [it.preview_url for it in dws.Site(agency.client, "/links").releases()] == [link]
    assert "serves previews" in agency.dws("domain", "ls").stdout


def test_deploy_prints_urls_with_the_port_of_the_running_gateway(agency: Site) -> None:
    directory, port = written(agency, {"index.html": "live"}), urlsplit(agency.cluster.gateway).port
    local = agency.dws("deploy", directory, "--to", "/port", "--domain", "port.localhost")
    assert get(local.stdout.split()[-1]).text == "live" and "DWS_PUBLIC_URL" not in local.stderr
    public = agency.dws("deploy", directory, "--to", "/port", "--domain", "port.test")
    assert f"the site is at http://port.test:{port}/" in public.stderr


def test_unusable_preview_domain_is_refused(agency: Site) -> None:
    with pytest.raises(BadName, match="must be a wildcard"):
        agency.client.add_domain("preview.example.org", previews=True)
    with pytest.raises(BadRequest, match="no prefix"):
        agency.client.add_domain("*.example.org", to="/shop", previews=True)
    assert "already leads to previews" in agency.dws("domain", "add", PREVIEWS, "--to", "/shop").stderr
    assert "S3" in agency.dws("domain", "add", "*.s3.localhost", "--previews").stderr


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Chrome]:
    flags = ["--host-resolver-rules=MAP *.localhost 127.0.0.1, MAP * ~NOTFOUND"]
    with chromium.start(tmp_path_factory.mktemp("profile"), flags=flags) as started:
        started.set_script_timeout(WITHIN_S)
        yield started


def edition(name: str, worker: str = "") -> dict[str, str]:
    """Return a site whose cacheable script sets the title to `name`."""
    return {
        "index.html": "<script src=/a.js></script>", "a.js": f"document.title = '{name}'",
        "_headers": "/a.js\n  Cache-Control: max-age=3600\n", "sw.js": f"// {name}\n{worker}",
    }  # fmt: skip


def title_at(browser: Chrome, url: str) -> str:
    browser.get(url)
    script = "return document.readyState == 'complete' && document.title != 'Loading'"
    until(lambda: browser.execute_script(script), "the browser has arrived")
    return browser.title


@pytest.mark.parametrize(
    ("name", "worker"), [("plain", ""), ("worker", NETWORK_WORKER)], ids=["plain", "worker"]
)
def test_preview_on_the_sites_host_clears_the_cache_but_keeps_data(
    agency: Site, browser: Chrome, name: str, worker: str
) -> None:
    deploy(agency, f"/{name}", edition("live", worker), domains=[f"{name}.localhost"])
    path = deploy(agency, f"/{name}", edition("next", worker), preview=True).preview_path
    live, off = agency.cluster.gateway.replace("127.0.0.1", f"{name}.localhost"), "/_dws-releases/preview/off"
    assert title_at(browser, live) == "live"
    browser.execute_script(
        "localStorage.cart = 'full'; document.cookie = 'user=ann';" + (worker and REGISTER)
    )
    assert [title_at(browser, live + it) for it in ("/", path, f"{off}/?a#b")] == ["live", "next", "live"]
    assert browser.current_url == f"{live}/?a#b"
    assert browser.execute_script("return [localStorage.cart, document.cookie]") == ["full", "user=ann"]

    ordinary = get(live, "/").headers["set-cookie"].partition(";")[0]
    assert not any("clear-site-data" in get(live, it, ordinary).headers for it in (off, f"{path}x"))


def test_preview_host_has_its_own_service_worker_and_the_sites_app(agency: Site, browser: Chrome) -> None:
    deploy(agency, "/pwa", edition("live", OFFLINE_WORKER), domains=["pwa.localhost"])
    made = deploy(agency, "/pwa", edition("next", OFFLINE_WORKER), preview=True)
    live, link = agency.cluster.gateway.replace("127.0.0.1", "pwa.localhost"), made.preview_url
    for url, title in [(live, "live"), (link, "next")] * 2:
        assert title_at(browser, url) == title
        browser.execute_script(REGISTER)

    flags = ("preview_app:app", "/pwa/api", "--name", "api")
    with ServedApp(agency.cluster, agency.directory / "app.log", *flags, directory=Path(__file__).parent):
        until(lambda: get(link, "/api/form", method="POST").text == "/api/form", "the app is found")
        assert get(link, "/api/form", cookie="", method="POST").status_code == 403
        assert browser.execute_script(CHAT) == "/api/chat"
        dws.Site(agency.client, "/pwa").remove_preview(made.number)
        assert get(link, "/api/form").status_code == 404
    # The update gets a 404 that removes the worker. A page that loads through it meanwhile may never finish.
    browser.execute_script("navigator.serviceWorker.ready.then(it => it.update())")
    until(lambda: browser.execute_script(HAS_NO_WORKER), "the removed preview's worker is gone")
    browser.get(link)
    assert "this preview does not exist" in browser.page_source


@needs_pebble
def test_certificates_follow_previews_within_the_budget(site: Site, tmp_path: Path, monkeypatch) -> None:
    def preview(name: str) -> str:
        return urlsplit(deploy(site, "/shop", {"index.html": name}, preview=name).preview_url).hostname

    def stored_names() -> set[str]:
        return {
            it.name.rpartition("/")[2] for folder in (CERTIFICATES, ORDERS) for it in site.client.list(folder)
        }

    with ExitStack() as stack:
        authority = Pebble(tmp_path / "authority", stack)
        used = PreviewBudget(counted={str(it): time.time() for it in range(NAMES_PER_WEEK - 2)})
        site.client.put({PREVIEW_BUDGET: msgspec.json.encode(used)})
        site.client.add_domain("*.preview.test", previews=True)
        with monkeypatch.context() as patch:
            patch.setattr("dws.deploy.store.time", Mock(time=lambda: time.time() - 3600))
            old = preview("old")
        address = site.gateway(1, *authority.flags, "--redirect-port", authority.http_port)
        until(lambda: site.client.status().front_ends, "the gateway's first heartbeat")
        with pytest.raises(ssl.SSLError, match="UNRECOGNIZED_NAME"):
            visit(address, "0123456789abcdef-shop.preview.test", root=authority.root)

        # A new preview needs no visit to get its certificate, but an older one does.
        command = partial(site.dws, DWS_ACME="admin@example.org")
        directory = written(site, {"index.html": "new"})
        printed = command("deploy", directory, "--to", "/shop", "--preview-name", "new").stdout
        link = urlsplit(printed.split()[-1])
        until(lambda: stored_names() == {link.hostname}, "the new preview has an order")
        opened = secure_visit(address, link.hostname, authority.root, f"/?{link.query}")
        assert (link.scheme, opened.body) == ("https", b"new")
        assert "; Secure" in opened.headers["set-cookie"]
        assert secure_visit(address, old, authority.root).status == 403

        # The budget is used up. That stops neither a renewal nor a domain, and a removal does not refill it.
        site.client.renew_certificate(link.hostname)
        secure_visit(address, link.hostname, authority.root, unlike=opened.serial)
        dws.Site(site.client, "/shop").remove_preview("old")
        late = command("deploy", directory, "--to", "/shop", "--preview", "--domain", "shop.test")
        assert "dws cert attach" in late.stderr
        assert f"https://shop.test:{address[1]}/_dws-releases/preview/" in late.stdout
        assert secure_visit(address, "shop.test", authority.root).status == 200
        until(lambda: stored_names() == {link.hostname, "shop.test"}, "the old preview's certificate is gone")

        chain, key = self_signed(tmp_path / "wild", "*.preview.test")
        site.client.attach_certificate("*.preview.test", chain, key)
        assert secure_visit(address, preview("wild"), chain).status == 403
        site.client.remove_domain("*.preview.test")
        until(
            lambda: stored_names() == {"*.preview.test", "shop.test"}, "all certificates of previews are gone"
        )
        assert authority.count(NEW_ORDER) == 4
