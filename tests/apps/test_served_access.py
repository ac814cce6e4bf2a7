"""Tokens, passwords and hidden pages in a real cluster with keys, where apps start and stop."""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import product
from pathlib import Path
from threading import Thread

import jwt
import pytest

import dws
from dws.auth.keyring import Keyring
from dws.auth.tokens import Grant, issue
from tests.access.test_basic_auth import basic
from tests.access.upstream import running_upstream
from tests.apps.served import ServedApp
from tests.support.launcher.launch import Cluster, SupervisedCluster, launch
from tests.support.waiting import until
from tests.web.sites.client import ask, is_healthy, version_path

pytestmark = pytest.mark.slow

PAGES = {
    "/index.html": b"the site",
    "/_headers": b"/admin/*\n  Basic-Auth: ann:secret\n",
    "/_redirects": b"/raw/* /:splat 200\n/gone/* /:splat 410\n",
    "/shop/orders/17": b"2 kg of apples",
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    data = tmp_path_factory.mktemp("access") / "data"
    flags = ("--keys", "--http-mode", "proxy", "--set", "private=/internal/")
    with launch(data, *flags, layout=SupervisedCluster, webservers=1, copies=1) as running:
        running.admin.put(PAGES)
        yield running


def app_at(cluster: Cluster, log: Path, prefix: str) -> ServedApp:
    name = f"app{prefix.replace('/', '-')}"
    return ServedApp(cluster, log, "tried:app", prefix, "--name", name)


def restart_gateway(cluster: Cluster) -> None:
    os.kill(pid := cluster.node("gateway")["pid"], signal.SIGKILL)
    until(lambda: cluster.node("gateway")["pid"] != pid and is_healthy(cluster.gateway), "a new gateway")


def test_pages_stay_hidden_until_the_prefix_is_released(cluster: Cluster, tmp_path: Path) -> None:
    order = f"{cluster.gateway}/shop/orders/17"
    with app_at(cluster, tmp_path / "log", "/shop"):
        until(lambda: b"GET /shop" in ask(order).body, "the app answers")
        assert b"GET /shop" in ask(f"{cluster.gateway}/raw/shop/orders/17").body
        until(lambda: cluster.admin.stat(["/_dws/apps/shop"])[0], "its prefix is reserved")
    until(lambda: not cluster.status().apps, "the balancer has forgotten the app")
    restart_gateway(cluster)

    assert ask(cluster.gateway + version_path(cluster, "/shop/orders/17")).status == 404
    assert b"apples" not in ask(f"{cluster.gateway}/gone/shop/orders/17").body
    assert ask(f"{cluster.gateway}/raw/index.html").body == b"the site"
    assert ask(f"{cluster.gateway}/_dws/apps/shop").status == 404
    assert ask(order).status == 503
    assert "dws rm /_dws/apps/shop" in cluster.command("doctor", check=False).stdout

    cluster.admin.remove(["/_dws/apps/shop"])
    until(lambda: ask(order).body == b"2 kg of apples", "the prefix holds ordinary pages again")


def test_password_in_a_file_covers_a_proxy_and_a_python_app(cluster: Cluster, tmp_path: Path) -> None:
    (site := tmp_path / "site").mkdir()
    (site / "_headers").write_text("/*\n  Basic-Auth: ann:secret\n/api/hook\n  ! Basic-Auth\n")
    cluster.admin.create_bucket("staging", public=True)
    dws.Site(cluster.admin, "/staging").deploy(site, domains=["staging.test"])
    password = basic("ann:secret")
    with running_upstream() as upstream, app_at(cluster, tmp_path / "app.log", "/staging/app"):
        cluster.admin.add_proxy("staging.test/api", [upstream])
        fronts = [(f"{it}/staging", {}) for it in (cluster.gateway, *cluster.http_endpoints().values())]
        for url, host in [*fronts, (cluster.gateway, {"Host": "staging.test"})]:
            visit = partial(status_at, url, **host)
            until(lambda it=visit: it("/app/", Authorization=password) == 200, "the app")
            assert not host or visit("/api/hook") == 200
            of_proxy = ("/api", "/api/x", "/api/hook/../x") if host else ()
            for method, path in product(("GET", "PUT"), (*of_proxy, "/app/")):
                assert visit(path, method) == 401, (url, method, path)
                assert visit(path, method, Authorization=password) == 200, (url, method, path)


def test_upstream_gets_its_own_credentials_but_no_token_of_dws(cluster: Cluster) -> None:
    class Echo(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.wfile.write(f"HTTP/1.0 200 OK\r\n\r\n{self.headers['Authorization']}".encode())

    def seen(path: str, token: str, **headers: str) -> bytes:
        return ask(cluster.gateway + path, Authorization=f"Bearer {token}", **headers).body

    cluster.admin.create_bucket("customer")
    cluster.admin.add_domain("customer.test", to="/customer")
    key = cluster.admin.create_access_key("boss", admin=True).token
    secret = Keyring(cluster.keys).secrets()[0]
    stateless = issue(Grant(write=(), read=("/",), until=time.time() + 3600), secret)
    with HTTPServer(("127.0.0.1", 0), Echo) as server, ExitStack() as stack:
        Thread(target=server.serve_forever).start()
        stack.callback(server.shutdown)
        url = f"http://127.0.0.1:{server.server_port}"
        cluster.admin.add_proxy("customer.test/api", [url])
        until(lambda: seen("/api", "own", Host="customer.test") == b"Bearer own", "the proxy answers")
        upstream_key = jwt.Key.load(bytes(32), "HS256")
        foreign = jwt.encode({"sub": "ann"}, upstream_key, headers={"kid": "of the upstream"})
        assert seen("/api", foreign, Host="customer.test") == f"Bearer {foreign}".encode()
        short = key.removeprefix("dwskey:")
        for own in ("123456:a-token-of-the-upstream", f"{short}-but-another-secret"):
            assert seen("/api", own, Host="customer.test") == f"Bearer {own}".encode()
        for token in (key, short, stateless):
            assert seen("/api", token, Host="customer.test") == b"None"


def status_at(url: str, path: str, method: str = "GET", **headers: str) -> int:
    return ask(url + path, method, **headers).status


def test_an_app_at_the_root_is_protected_for_every_method(cluster: Cluster, tmp_path: Path) -> None:
    secret = Keyring(cluster.keys).secrets()[0]
    token = issue(Grant(write=(), read=("/internal/",), until=time.time() + 3600), secret)
    credentials = {"/internal/report": f"Bearer {token}", "/admin/": basic("ann:secret")}
    with app_at(cluster, tmp_path / "log", "/"):
        for front in (cluster.gateway, *cluster.http_endpoints().values()):
            until(lambda front=front: ask(f"{front}/open", "POST").status == 200, "the app answers")
            for method in ("GET", "POST", "PATCH", "PROPFIND"):
                for path, authorization in credentials.items():
                    assert ask(front + path, method).status == 401, (method, path)
                    assert ask(f"{front}/open/..{path}", method).status == 401, (method, path)
                    assert method.encode() in ask(front + path, method, Authorization=authorization).body
