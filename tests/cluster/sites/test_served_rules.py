"""A site's rules on a real host: for proxies, apps, replaced releases and URLs in another letter case."""

from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import product
from tempfile import TemporaryDirectory
from threading import Thread

import pytest

import dws
from tests.access.test_basic_auth import basic
from tests.access.test_netlify_toml import PASSWORD
from tests.access.upstream import serve_app
from tests.cluster.actions import write_tree
from tests.support.launcher.launch import Cluster, launch
from tests.support.waiting import until
from tests.web.sites.client import Answer, ask

pytestmark = pytest.mark.slow

ANN = {"Authorization": basic("ann:secret")}
METHODS = ("GET", "POST", "PUT", "OPTIONS")
REDIRECTS = b"""
/api/metrics /gone.html 404!
/api/debug /missing.html 403
/api/old /api/new 308
/api/office https://login.test/ 302!
/api/config /gone.html 200
/item/:item-id /api/item?id=:item-id 200
/v1/internal /gone.html 404!
/v1/* /api/:splat 200
/* /index.html 200!
"""
HEADERS = b"""
/*
  X-Site: yes
  Cache-Control: public, max-age=60
/api/admin/*
  Basic-Auth: ann:secret
/v1/staff
  Basic-Auth: ann:secret
"""


class Echo(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.wfile.write(f"HTTP/1.0 200 OK\r\n\r\n{self.command} {self.path}".encode() + body)

    do_POST = do_PUT = do_OPTIONS = do_GET


class Site:
    """A public bucket with a domain."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, name = cluster, cluster.bucket(public=True)
        self.prefix, self.host = f"/{name}", f"{name}.test"
        cluster.admin.add_domain(self.host, to=self.prefix)

    def deploy(self, files: dict[str, bytes]) -> None:
        with TemporaryDirectory() as folder:
            dws.Site(self.cluster.admin, self.prefix).deploy(
                write_tree(folder, {"index.html": b"home"} | files)
            )

    def ask(self, path: str, method: str = "GET", body: bytes | None = None, **fields: str) -> Answer:
        return ask(self.cluster.gateway + path, method, body, Host=self.host, **fields)

    def add_backend(self, kind: str, upstream: str, path: str) -> None:
        """Add an app or a proxy. Only an app also answers at the folder's URL, without the domain."""
        self.has_app = kind == "app"
        if self.has_app:
            serve_app(self.cluster, self.prefix[1:], self.prefix + path, function="echo_app")
        else:
            # All sites share the upstream, so another site may guard one of its paths.
            self.cluster.admin.add_proxy(self.host + path, [upstream], allow_public=True)
        until(lambda: self.ask(f"{path}/a").body.startswith(b"GET"), f"the {kind} answers")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with launch(tmp_path_factory.mktemp("rules")) as running:
        yield running


@pytest.fixture(scope="module")
def upstream() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Echo) as server:
        (thread := Thread(target=server.serve_forever)).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


@pytest.fixture(scope="module", params=["proxy", "app"])
def shop(cluster: Cluster, upstream: str, request: pytest.FixtureRequest) -> Site:
    site = Site(cluster)
    site.add_backend(request.param, upstream, "/api")
    # The deploy must invalidate this cached route.
    assert site.ask("/api/metrics").status == 200
    site.deploy({"gone.html": b"gone", "_redirects": REDIRECTS, "_headers": HEADERS})
    return site


@pytest.mark.parametrize("method", METHODS)
def test_rules_block_and_redirect_the_paths_of_a_backend(shop: Site, method: str) -> None:
    for path in ("/api/metrics", "/api//%4Detrics/?a", "/api/x/../metrics;a", "/v1/metrics", "/v1/Internal"):
        answer = shop.ask(path, method)
        assert (answer.status, answer.body, answer.headers["set-cookie"]) == (404, b"gone", None), path
    if shop.has_app:
        assert ask(f"{shop.cluster.gateway}{shop.prefix}/api/metrics", method).status == 404
    assert shop.ask("/api/debug", method).status == 403
    assert shop.ask("/api/config", method).status == (200 if method == "GET" else 405)
    for query in ("", "?a", "?b"):
        assert shop.ask(f"/api/old{query}", method).headers["location"] == f"/api/new{query}"


def test_catch_all_rules_neither_swallow_nor_cache_the_api(shop: Site) -> None:
    answer = shop.ask("/api/a%2Fb")
    assert answer.body == b"GET /api/a%2Fb"
    assert (answer.headers["x-site"], answer.headers["cache-control"]) == ("yes", None)
    assert [shop.ask("/cart", it).status for it in METHODS] == [200, 405, 405, 204]


def test_rewrite_reaches_the_backend_with_the_passwords_of_both_paths(shop: Site) -> None:
    assert shop.ask("/v1/a%20b%3F?c", "POST", b" form").body == b"POST /api/a%20b%3F?c form"
    assert shop.ask("/item/7").body == b"GET /api/item?id=7"
    shop.cluster.admin.set_password(f"{shop.prefix}/api/set", "ann", "secret")
    for path, method in product(("/v1/admin/a", "/v1/staff", "/v1/set"), METHODS):
        assert [shop.ask(path, method, **it).status for it in (ANN, {})] == [200, 401], (path, method)


def test_rewrite_does_not_reach_the_backend_of_another_site(cluster: Cluster, shop: Site) -> None:
    rule, other = f"/theirs {shop.prefix}/api/a 200".encode(), Site(cluster)
    other.deploy({"_redirects": rule})
    cluster.admin.put({"/_redirects": rule})
    for path in ("/theirs", f"{other.prefix}/theirs"):
        assert [ask(cluster.gateway + path, it).status for it in ("GET", "POST")] == [404, 405]


@pytest.mark.parametrize("kind", ["proxy", "app"])
def test_uploaded_rules_apply_to_a_backend_at_the_root(cluster: Cluster, upstream: str, kind: str) -> None:
    blog = Site(cluster)
    blog.add_backend(kind, upstream, "")
    cluster.admin.put({f"{blog.prefix}/_redirects": b"/metrics /missing.html 404!\n/a /b 200"})
    for method, path in product(METHODS, ("/metrics", "/Metrics")):
        assert blog.ask(path, method).status == 404
        if blog.has_app:
            assert ask(cluster.gateway + blog.prefix + path, method).status == 404
        assert blog.ask("/a", method).body == f"{method} /b".encode()
    if blog.has_app:
        cluster.stop(blog.prefix[1:])


def test_catch_all_rule_leaves_a_proxy_at_the_root_its_api_calls(cluster: Cluster, upstream: str) -> None:
    blog = Site(cluster)
    blog.add_backend("proxy", upstream, "")
    rules = b"/cart /app.html 200\n/:file /dist/:file 200\n/* /app.html 200\n/api/metrics /app.html 404!"
    files = {"_redirects": rules, "app.html": b"app", "dist/a.js": b"script"}
    cluster.admin.put({f"{blog.prefix}/{name}": it for name, it in files.items()})
    for _ in ("resolved", "cached"):
        assert blog.ask("/api/orders", Accept="*/*").body == b"GET /api/orders"
        assert blog.ask("/api/orders", Accept="text/html,*/*").body == b"app"
    assert [blog.ask(it).body for it in ("/cart", "/a.js")] == [b"app", b"script"]
    assert blog.ask("/api/metrics").status == 404


def test_domain_of_a_backend_keeps_the_paths_closed_that_its_site_blocks(
    cluster: Cluster, shop: Site, upstream: str
) -> None:
    cluster.admin.add_domain(host := f"api.{shop.host}", to=f"{shop.prefix}/api")
    if not shop.has_app:
        cluster.admin.add_proxy(host, [upstream])
    paths = ("/metrics", "/Metrics;a", "/debug", "/old", "/orders")
    for method in METHODS:
        assert [ask(cluster.gateway + it, method, Host=host).status for it in paths] == [
            404,
            404,
            403,
            200,
            200,
        ]
    # These are the paths that the backend knows from the site's own domain.
    for path, status in {
        "/api/metrics": 404,
        "/api/office": 403,
        "/API/admin/a": 401,
        "/api/orders": 200,
    }.items():
        assert ask(cluster.gateway + path, Host=host).status == status
    assert ask(f"{cluster.gateway}/api/admin/a", Host=host, **ANN).status == 200


def test_forced_rule_withdraws_the_files_of_a_replaced_release(cluster: Cluster) -> None:
    site, kept = Site(cluster), b"/alias.js /a.js 200!\n"
    site.deploy({"Pay.pdf": b"pay", "Pay.pdf.gz": b"pay", "a.js": b"old", "b.js": b"old", "_redirects": kept})
    pinned = {"Cookie": site.ask("/").headers["set-cookie"].partition(";")[0]}
    assert site.ask("/pay.pdf", **pinned).body == b"pay"
    site.deploy({"a.js": b"new", "_redirects": kept + b"/Pay.pdf /index.html 410!\n/*.js /index.html 200"})
    for fields in ({}, pinned):
        assert [site.ask(it, **fields).status for it in ("/Pay.pdf", "/Pay.pdf.gz", "/pay.pdf")] == [
            410,
            404,
            404,
        ]
        assert site.ask("/b.js", Referer="http://h/", **fields).body == b"old"
    assert site.ask("/alias.js", **pinned).body == b"old"


def test_lower_case_urls_serve_only_what_the_visitor_may_read(cluster: Cluster) -> None:
    site = Site(cluster)
    files = (
        "Guide/index.html",
        "Guide/Logo.png",
        "About.html",
        "Staff/index.html",
        "Board/a.html",
        "Old.html",
    )
    headers = b"/Staff/*\n  Basic-Auth: ann:secret\n/Guide/*\n  X-Guide: yes"
    site.deploy({it: it.encode() for it in files} | {"_headers": headers, "_redirects": b"/Old / 410!"})
    cluster.admin.set_password(f"{site.prefix}/Board", "ann", "secret")
    assert tuple(site.ask(it).body.decode() for it in ("/guide/", "/guide/Logo.png", "/about")) == files[:3]
    assert site.ask("/guide/").headers["x-guide"] == "yes"
    assert site.ask("/guide?a").headers["location"] == "/guide/?a"
    assert {site.ask(it).status for it in ("/staff/", "/staff", "/board/a", "/old", "/_HEADERS")} == {404}
    cluster.admin.set_password(site.prefix, "ann", "secret", allow_losses=True)
    assert [site.ask("/about", **it).status for it in (ANN, {})] == [200, 401]


def test_netlify_toml_protects_a_bucket_that_becomes_a_site_later(cluster: Cluster) -> None:
    name = cluster.bucket()
    cluster.admin.put({f"/{name}/netlify.toml": PASSWORD.encode(), f"/{name}/admin/a": b"pay"})
    cluster.admin.add_domain(f"{name}.test", to=f"/{name}", allow_public=True)
    assert [ask(f"{cluster.gateway}/admin/a", Host=f"{name}.test", **it).status for it in (ANN, {})] == [
        200,
        401,
    ]
