"""A gateway that serves the site itself: pages that lie elsewhere, and several sites with what they bring."""

import gzip
import http.client
from collections.abc import Iterator
from random import Random

import pytest

from dws.protocol.limits import CHUNK_BYTES, MIB
from tests.http.protocols import PROTOCOLS, connect, flags_for
from tests.launcher.launch import SupervisedCluster, launch
from tests.waiting import until

pytest.importorskip("werkzeug")

TEXT = "<title>Grüße</title>\n".encode() * 500
LATIN = "<meta charset=iso-8859-1>Grüße".encode("latin-1")
LARGE = Random(5).randbytes(3 * CHUNK_BYTES + 99)
PAGES = {
    "/www/index.html": TEXT,
    "/www/latin.html": LATIN,
    "/www/404.html": b"none in www",
    "/www/shop/404.html": b"none in the shop",
    "/www/shop/index.html": b"the shop",
    "/www/_redirects": b"/old /shop/\n/app/* /index.html 200\n",
    "/www/_headers": b"/shop/*\n  X-Shop: open\n",
    "/docs/index.html": b"the documents",
    "/plain": b"for every other host",
}


@pytest.fixture(scope="module", params=PROTOCOLS)
def cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[SupervisedCluster]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DWS_SITES", "www.example.org=/www,docs.example.org=/docs")
        data = tmp_path_factory.mktemp("proxy") / "data"
        flags = ["--place", "north", "--place", "south", "--set", "near_s=1h"]
        flags += flags_for(request.param, data.parent)
        with launch(data, "--http-mode", "proxy", *flags, layout=SupervisedCluster) as running:
            with running.client() as client:
                client.put(PAGES)
                client.put({"/www/large.bin": LARGE})
            yield running


def ask(
    cluster: SupervisedCluster, path: str, host: str = "www.example.org", method: str = "GET", **fields: str
) -> tuple[int, http.client.HTTPMessage, bytes]:
    connection = connect(cluster.gateway)
    try:
        headers = {key.replace("_", "-"): value for key, value in fields.items()}
        connection.request(method, path, headers={"Host": host, **headers})
        answer = connection.getresponse()
        return answer.status, answer.headers, answer.read()
    finally:
        connection.close()


@pytest.mark.parametrize(
    ("host", "path", "body"),
    [
        ("www.example.org", "/", TEXT),
        ("WWW.Example.org.:80", "/shop/", b"the shop"),
        ("docs.example.org", "/", b"the documents"),
        ("127.0.0.1", "/plain", b"for every other host"),
        ("127.0.0.1", "/www/shop/", b"the shop"),
    ],
)
def test_host_header_selects_the_site_to_serve(
    cluster: SupervisedCluster, host: str, path: str, body: bytes
) -> None:
    assert ask(cluster, path, host)[::2] == (200, body)


def test_each_site_has_its_own_404_pages_redirects_and_headers(cluster: SupervisedCluster) -> None:
    assert ask(cluster, "/none")[::2] == (404, b"none in www")
    assert ask(cluster, "/shop/none/there")[::2] == (404, b"none in the shop")
    assert ask(cluster, "/old?a=1")[1]["location"] == "/shop/?a=1"
    assert ask(cluster, "/app/a/b")[::2] == (200, TEXT)
    assert ask(cluster, "/shop/")[1]["x-shop"] == "open"
    assert ask(cluster, "/")[1]["x-shop"] is None
    # Another site knows nothing of them.
    assert ask(cluster, "/old", "docs.example.org")[0] == 404


def test_a_change_is_seen_at_once(cluster: SupervisedCluster) -> None:
    with cluster.client() as client:
        for number in range(5):
            client.put({"/www/news": b"%d" % number})
            status, headers, body = ask(cluster, "/news")
            assert (status, body, headers["cache-control"]) == (200, b"%d" % number, "no-cache")
            assert ask(cluster, "/news", If_None_Match=headers["etag"])[0] == 304
        client.remove(["/www/news"])
        assert ask(cluster, "/news", If_None_Match=headers["etag"])[0] == 404
        client.put({"/www/_redirects": b"/news / 302\n"})
        assert ask(cluster, "/news")[0] == 302
        client.put({"/www/_redirects": PAGES["/www/_redirects"]})
        client.put({"/www/_headers": b"/*\n  X-All: yes\n"})
        until(lambda: ask(cluster, "/")[1]["x-all"] == "yes", "new headers")
        client.put({"/www/_headers": PAGES["/www/_headers"]})
        until(lambda: ask(cluster, "/")[1]["x-all"] is None, "the old headers")


def test_text_is_compressed_and_declares_its_charset(cluster: SupervisedCluster) -> None:
    status, headers, body = ask(cluster, "/", Accept_Encoding="gzip")
    assert (status, headers["content-encoding"], headers["vary"].lower()) == (200, "gzip", "accept-encoding")
    assert gzip.decompress(body) == TEXT and len(body) < len(TEXT)
    assert headers["content-type"] == "text/html; charset=utf-8"
    assert ask(cluster, "/", Accept_Encoding="gzip", If_None_Match=headers["etag"])[0] == 304
    whole = ask(cluster, "/")
    assert whole[2] == TEXT and whole[1]["etag"] != headers["etag"]
    part = ask(cluster, "/", Accept_Encoding="gzip", Range="bytes=0-6")
    assert (part[0], part[1]["content-encoding"], part[2]) == (206, None, TEXT[:7])
    assert ask(cluster, "/latin.html")[1]["content-type"] == "text/html"


@pytest.mark.parametrize("span", [(0, len(LARGE)), (5, 6), (MIB - 1, 3 * MIB + 2), (3 * MIB, len(LARGE))])
def test_gateway_serves_byte_ranges_of_a_large_page(
    cluster: SupervisedCluster, span: tuple[int, int]
) -> None:
    start, end = span
    status, headers, body = ask(cluster, "/large.bin", Range=f"bytes={start}-{end - 1}")
    assert (status, headers["content-range"]) == (206, f"bytes {start}-{end - 1}/{len(LARGE)}")
    assert body == LARGE[start:end]


def test_gateway_answers_get_and_head_for_a_large_page(cluster: SupervisedCluster) -> None:
    assert ask(cluster, "/large.bin")[::2] == (200, LARGE)
    status, headers, body = ask(cluster, "/large.bin", method="HEAD")
    assert (status, headers["content-length"], body) == (200, str(len(LARGE)), b"")


def test_proxied_visits_count_in_the_web_server_statistics(cluster: SupervisedCluster) -> None:
    def served() -> int:
        return sum(server.served for server in cluster.status().servers)

    before = served()
    for _ in range(20):
        ask(cluster, "/shop/")
    until(lambda: served() >= before + 20, "all visits are counted")


def test_the_near_copy_is_read(cluster: SupervisedCluster) -> None:
    pages = {f"/www/near/{number}": b"near" for number in range(10)}
    with cluster.client() as client:
        client.put(pages)
        assert all(ask(cluster, name.removeprefix("/www"))[2] == b"near" for name in pages)
        far = client.node_stats("web-2")
    assert not pages.keys() & {name for name, _, _ in far.hot + far.hot_last}


def test_a_write_goes_to_the_hosts_site(cluster: SupervisedCluster) -> None:
    assert ask(cluster, "/written", method="PUT", Content_Length="0")[0] == 201
    with cluster.client() as client:
        assert client.get("/www/written") == b""
    assert ask(cluster, "/written", method="DELETE")[0] == 204
