"""A gateway that serves the site itself: pages that lie elsewhere, and several sites with what they bring."""

import gzip
from collections.abc import Callable, Iterator
from random import Random

import pytest

from dws.protocol.limits import CHUNK_BYTES, MIB
from tests.support.launcher.cluster import accepts_uploads, new_name
from tests.support.launcher.launch import Cluster, launch
from tests.support.waiting import until
from tests.web.sites.client import Answer, ask
from tests.web.sites.clusters import PATIENT
from tests.web.sites.protocols import HTTP2, PROTOCOLS, flags_for

pytestmark = pytest.mark.slow

Get = Callable[..., Answer]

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


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Return a host with a second gateway for HTTP/2, and with a web server in another place."""
    directory = tmp_path_factory.mktemp("proxy")
    flags = ["--place", "north", "--site", "www.example.org=/www", "--site", "docs.example.org=/docs"]
    with launch(directory, *flags, disks=2, copies=2, near_s="1h", **PATIENT) as running:
        running.serve("webserver", "far", "--place", "south")
        running.serve("gateway", HTTP2, "--mode", "proxy", *flags, *flags_for(HTTP2, directory))
        running.wait_servers(lambda known: "far" in known and accepts_uploads(known["far"]), "far is ready")
        running.admin.put(PAGES | {"/www/large.bin": LARGE})
        yield running


@pytest.fixture(params=PROTOCOLS)
def get(request: pytest.FixtureRequest, cluster: Cluster) -> Get:
    gateway = cluster.nodes[HTTP2].endpoint if request.param == HTTP2 else cluster.gateway
    return lambda path, host="www.example.org", **options: ask(gateway + path, Host=host, **options)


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
def test_host_header_selects_the_site_to_serve(get: Get, host: str, path: str, body: bytes) -> None:
    assert get(path, host)[::2] == (200, body)


def test_each_site_has_its_own_404_pages_redirects_and_headers(get: Get) -> None:
    assert get("/none")[::2] == (404, b"none in www")
    assert get("/shop/none/there")[::2] == (404, b"none in the shop")
    assert get("/old?a=1")[1]["location"] == "/shop/?a=1"
    assert get("/app/a/b")[::2] == (200, TEXT)
    assert get("/shop/")[1]["x-shop"] == "open"
    assert get("/")[1]["x-shop"] is None
    # Another site knows nothing of them.
    assert get("/old", "docs.example.org")[0] == 404


def test_a_change_is_seen_at_once(cluster: Cluster, get: Get) -> None:
    with cluster.client() as client:
        for number in range(5):
            client.put({"/www/news": b"%d" % number})
            status, headers, body = get("/news")
            assert (status, body, headers["cache-control"]) == (200, b"%d" % number, "no-cache")
            assert get("/news", If_None_Match=headers["etag"])[0] == 304
        client.remove(["/www/news"])
        assert get("/news", If_None_Match=headers["etag"])[0] == 404
        client.put({"/www/_redirects": b"/news / 302\n"})
        assert get("/news")[0] == 302
        client.put({"/www/_redirects": PAGES["/www/_redirects"]})
        client.put({"/www/_headers": b"/*\n  X-All: yes\n"})
        until(lambda: get("/")[1]["x-all"] == "yes", "new headers")
        client.put({"/www/_headers": PAGES["/www/_headers"]})
        until(lambda: get("/")[1]["x-all"] is None, "the old headers")


def test_text_is_compressed_and_declares_its_charset(get: Get) -> None:
    status, headers, body = get("/", Accept_Encoding="gzip")
    assert (status, headers["content-encoding"], headers["vary"].lower()) == (200, "gzip", "accept-encoding")
    assert gzip.decompress(body) == TEXT and len(body) < len(TEXT)
    assert headers["content-type"] == "text/html; charset=utf-8"
    assert get("/", Accept_Encoding="gzip", If_None_Match=headers["etag"])[0] == 304
    whole = get("/")
    assert whole[2] == TEXT and whole[1]["etag"] != headers["etag"]
    part = get("/", Accept_Encoding="gzip", Range="bytes=0-6")
    assert (part[0], part[1]["content-encoding"], part[2]) == (206, None, TEXT[:7])
    assert get("/latin.html")[1]["content-type"] == "text/html"


@pytest.mark.parametrize("span", [(0, len(LARGE)), (5, 6), (MIB - 1, 3 * MIB + 2), (3 * MIB, len(LARGE))])
def test_gateway_serves_byte_ranges_of_a_large_page(get: Get, span: tuple[int, int]) -> None:
    start, end = span
    status, headers, body = get("/large.bin", Range=f"bytes={start}-{end - 1}")
    assert (status, headers["content-range"]) == (206, f"bytes {start}-{end - 1}/{len(LARGE)}")
    assert body == LARGE[start:end]


def test_gateway_answers_get_and_head_for_a_large_page(get: Get) -> None:
    assert get("/large.bin")[::2] == (200, LARGE)
    status, headers, body = get("/large.bin", method="HEAD")
    assert (status, headers["content-length"], body) == (200, str(len(LARGE)), b"")


def test_proxied_visits_count_in_the_web_server_statistics(cluster: Cluster, get: Get) -> None:
    def served() -> int:
        return sum(server.served for server in cluster.status().servers)

    before = served()
    for _ in range(20):
        get("/shop/")
    until(lambda: served() >= before + 20, "all visits are counted")


def test_the_near_copy_is_read(cluster: Cluster, get: Get) -> None:
    pages = {f"/www/near/{new_name()}": b"near" for _ in range(10)}
    cluster.admin.put(pages)
    assert all(get(name.removeprefix("/www"))[2] == b"near" for name in pages)
    far = cluster.admin.node_stats("far")
    assert all("far" in cluster.holders(name) for name in pages)
    assert not pages.keys() & {name for name, _, _ in far.hot + far.hot_last}


def test_a_write_goes_to_the_hosts_site(cluster: Cluster, get: Get) -> None:
    token = cluster.admin.create_access_key(new_name(), write=["/www/"]).token
    assert get("/written", method="PUT", Content_Length="0", token=token)[0] == 201
    assert cluster.admin.get("/www/written") == b""
    assert get("/written", method="DELETE", token=token)[0] == 204
