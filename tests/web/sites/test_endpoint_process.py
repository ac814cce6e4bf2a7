"""A web server's HTTP endpoint as a real process: what it serves, tells, survives, and what it costs."""

import http.client
import os
import signal
import time
from collections.abc import Iterator
from contextlib import closing
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import Any

import psutil
import pytest

from dws.protocol.limits import CHUNK_BYTES, MIB
from dws.protocol.messages import ServerStatus
from dws.stores.pages.page_reader import SharedPageReader
from tests.support.launcher.launch import NodeCluster, launch
from tests.support.waiting import WITHIN_S, until
from tests.web.sites.client import Answer, ask, version_path
from tests.web.sites.clusters import DEFAULT_TIMERS

pytest.importorskip("werkzeug")

SMALL = os.urandom(4096)
MIDDLE = os.urandom(300_000)  # a file of its own, and one chunk
LARGE = os.urandom(3 * CHUNK_BYTES + 12_345)
NAMES = {"/small": SMALL, "/dir/index.html": b"<h1>hello</h1>", "/a b/ü%41?#": b"odd", "/empty": b""}
OPTIONS = DEFAULT_TIMERS | {
    "webservers": 1,
    "copies": 1,
    "garbage_s": 0.5,
    "down_dead_s": 1,
    "period_s": 3600,
}


class Site:
    """The only web server of a cluster, and its HTTP endpoint."""

    def __init__(self, cluster: NodeCluster) -> None:
        self.cluster, self.put = cluster, cluster.admin.put
        self.data, self.web = cluster.data("web-1"), cluster.nodes["web-1"]
        self.wait_up()

    def wait_up(self) -> None:
        def up() -> bool:
            server = self.server()
            if server.state != "alive" or not server.bytes_free or not server.http_endpoint:
                return False
            self.host = server.http_endpoint.removeprefix("http://")
            try:
                return self.get("/_dws/readyz")[0] == 200
            except ConnectionError:
                return False  # The balancer still reports the previous process's address.

        until(up, "the web server and its endpoint are up")

    def end(self, number: signal.Signals) -> int | None:
        """The web server's exit code, once its endpoint has ended, too."""
        endpoint = self.endpoint_process()
        assert endpoint is not None
        self.web.signal(number)
        self.web.reap()
        endpoint.wait(WITHIN_S)
        return self.web.exit_code()

    def server(self) -> ServerStatus:
        return self.cluster.servers()["web-1"]

    def get(self, target: str, method: str = "GET", **options: Any) -> Answer:
        return ask(f"http://{self.host}{target}", method, **options)

    def endpoint_process(self) -> psutil.Process | None:
        children = psutil.Process(self.web.pid).children()
        return children[0] if children else None


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with launch(tmp_path_factory.mktemp("site"), "--http-port", 0, layout=NodeCluster, **OPTIONS) as cluster:
        for pages in (NAMES, {"/large": LARGE}, {"/middle": MIDDLE}):
            cluster.admin.put(pages)
        yield Site(cluster)


def test_small_page_supports_head_conditional_and_range_requests(site: Site) -> None:
    target = "/small"
    for _ in range(3):
        status, headers, body = site.get(target, origin="http://localhost:5173")
        assert (status, body) == (200, SMALL)
        assert "access-control-allow-origin" not in site.get(target, origin="https://other.test").headers
        assert headers["content-length"] == "4096"
        assert headers["accept-ranges"] == "bytes"
        assert headers["access-control-allow-origin"] == "*"
        assert headers["x-content-type-options"] == "nosniff"
        assert headers["cache-control"] == "no-cache"
    etag, modified = headers["etag"], headers["last-modified"]
    assert site.get(target, "HEAD")[1]["content-length"] == "4096"
    status, headers, body = site.get(target, If_None_Match=etag)
    assert (status, body, headers["etag"]) == (304, b"", etag)
    assert site.get(target, If_Modified_Since=modified)[0] == 304
    assert site.get(target, If_Match='"x"')[0] == 412
    status, headers, body = site.get(target, Range="bytes=100-199")
    assert (status, body, headers["content-range"]) == (206, SMALL[100:200], "bytes 100-199/4096")
    status, headers, _ = site.get(target, Range="bytes=4096-")
    assert (status, headers["content-range"]) == (416, "bytes */4096")
    assert site.get(target, Range="bytes=0-1", If_Range='"x"')[0] == 200
    assert site.get(target, "POST")[0] == 405


def test_url_paths_are_decoded_and_normalized_to_page_names(site: Site) -> None:
    assert site.get("/a%20b/%C3%BC%2541%3F%23")[::2] == (200, b"odd")
    assert site.get("/empty")[::2] == (200, b"")
    for path in ("/dir/", "/dir/index.html", "/x/../dir/", "//dir/./", "/dir/?v=9.9&not=1"):
        status, headers, body = site.get(path)
        assert (status, body) == (200, NAMES["/dir/index.html"]), path
        assert headers["content-type"] == "text/html; charset=utf-8"
    assert site.get("/dir?a=1")[1]["location"] == "/dir/?a=1"
    assert site.get("/a%00b")[0] == 400


def test_replacement_character_names_a_page_but_invalid_utf8_does_not(site: Site) -> None:
    assert site.get("/caf%EF%BF%BD.txt", "PUT", body=b"menu")[0] == 201
    assert site.get("/caf%EF%BF%BD.txt")[::2] == (200, b"menu")
    assert site.get("/caf%E9.txt")[0] == site.get("/caf%E9.txt", "PUT", body=b"other")[0] == 400


@pytest.mark.parametrize(
    ("field", "start", "end"),
    [
        ("", 0, len(LARGE)),
        ("bytes=0-0", 0, 1),
        (f"bytes={CHUNK_BYTES - 1}-{CHUNK_BYTES}", CHUNK_BYTES - 1, CHUNK_BYTES + 1),
        (f"bytes={2 * CHUNK_BYTES + 5}-", 2 * CHUNK_BYTES + 5, len(LARGE)),
        ("bytes=-7", len(LARGE) - 7, len(LARGE)),
    ],
)
def test_large_page_is_served_whole_and_by_range(site: Site, field: str, start: int, end: int) -> None:
    target = "/large"
    status, headers, body = site.get(target, **({"Range": field} if field else {}))
    assert (status, headers["content-length"]) == (206 if field else 200, str(end - start))
    assert body == LARGE[start:end]
    assert site.get(target, "HEAD")[1]["content-length"] == str(len(LARGE))


def test_single_chunk_page_is_served_whole_and_by_range(site: Site) -> None:
    target = "/middle"
    assert site.get(target)[::2] == (200, MIDDLE)
    assert site.get(target, Range="bytes=5-9")[::2] == (206, MIDDLE[5:10])


def test_endpoint_stores_and_serves_an_uploaded_page(site: Site) -> None:
    assert site.get("/uploaded", "PUT", body=b"from afar", Content_Type="text/plain").status == 201
    assert site.get("/uploaded")[2] == b"from afar"


def test_version_url_serves_only_that_version_as_immutable(site: Site) -> None:
    cluster = site.cluster.admin.status().cluster.hex()
    site.put({"/news": b"first"})
    first = version_path(site.cluster, "/news")
    status, headers, body = site.get(first)
    assert (status, body) == (200, b"first")
    assert headers["cache-control"] == "max-age=31536000, immutable"
    site.put({"/news": b"second"})
    assert site.get("/news")[2] == b"second"
    # As long as the server has it, and never as anything else.
    status, _, body = site.get(first)
    assert status == 404 or body == b"first"
    none = "0" * 32
    for wrong in (f"{none}/1.1/news", f"{cluster}/1.999/news", f"{cluster}/x/news", f"{cluster}/1.1", "x"):
        assert site.get(f"/_dws/version/{wrong}")[0] == 404


def test_endpoint_answers_health_liveness_and_readiness_checks(site: Site) -> None:
    assert b'"healthy"' in site.get("/health")[2]
    assert b'"web-1"' in site.get("/health")[2]
    assert site.get("/_dws/livez")[0] == site.get("/_dws/readyz")[0] == 200
    assert site.get("/_dws/nothing")[0] == 404


def test_a_dropped_page_is_no_longer_served(site: Site) -> None:
    site.put({"/going": b"soon gone"})
    target = "/going"
    assert site.get(target)[0] == 200
    site.cluster.admin.remove(["/going"])
    assert site.get(target)[0] == 404


def test_a_damaged_page_is_not_served(site: Site) -> None:
    site.put({"/bad": LARGE[: 2 * CHUNK_BYTES]})
    target = "/bad"
    [file] = [path for path in site.data.glob("pages/*/*") if path.stat().st_size == 2 * CHUNK_BYTES]
    with file.open("r+b") as page:
        page.seek(CHUNK_BYTES + 7)
        page.write(bytes([LARGE[CHUNK_BYTES + 7] ^ 1]))
    # The chunk that is whole can be had; of the other there is no better copy.
    assert site.get(target, Range="bytes=0-9")[2] == LARGE[:10]
    assert site.get(target, Range=f"bytes={CHUNK_BYTES}-")[0] == 503
    assert "/bad (version" in site.web.log.read_text()
    # The web server was told, and looked itself.
    until(lambda: list(site.data.glob("quarantine/*.json")), "it is set aside")
    assert not file.exists()
    until(lambda: site.server().damaged == 1, "the balancer knows")


def test_killed_endpoint_restarts_at_the_same_address(site: Site) -> None:
    first = site.endpoint_process()
    assert first is not None
    host = site.host
    first.send_signal(signal.SIGKILL)
    until(lambda: site.endpoint_process() not in (first, None), "there is another")
    site.wait_up()
    assert site.host == host
    assert site.get("/small")[2] == SMALL


@pytest.mark.slow
def test_endpoint_reports_visits_and_exits_with_its_web_server(tmp_path: Path) -> None:
    with launch(tmp_path, "--http-port", 0, layout=NodeCluster, **OPTIONS) as cluster:
        made = Site(cluster)
        made.put({"/small": SMALL})
        made.put({"/large": LARGE})
        with closing(SharedPageReader(made.data)) as reader:
            until(lambda: len(reader.changes(0, 2) or ()) == 2, "its own process finds them on the disk")
        target = "/small"
        for _ in range(50):
            assert made.get(target)[0] == 200
        assert made.get("/large", Range="bytes=0-99")[0] == 206
        assert made.get("/large", Range="bytes=100-199")[0] == 206

        def figures() -> tuple[int, int]:
            server = made.server()
            return server.served, server.bytes_sent

        until(lambda: figures() == (52, 50 * 4096 + 200), "all visits are counted, once")
        assert cluster.admin.node_stats("web-1").demand == [("/small", 50), ("/large", 1)]
        assert made.end(signal.SIGKILL) == -signal.SIGKILL
        made.web.ended()
        made.web.start()
        made.wait_up()
        assert made.end(signal.SIGTERM) == 0


@pytest.mark.slow
def test_a_large_page_is_read_slowly_in_constant_memory(
    site: Site, tmp_path: Path, is_release_run: bool
) -> None:
    size = (256 if is_release_run else 128) * MIB
    source = tmp_path / "large"
    block = os.urandom(MIB)
    with source.open("wb") as file:
        for _ in range(size // MIB):
            file.write(block)
    site.cluster.admin.put({"/slow": source}, timeout_s=60)
    source.unlink()
    endpoint = site.endpoint_process()
    assert endpoint is not None
    before = peak = endpoint.memory_info().rss
    connection = http.client.HTTPConnection(site.host, timeout=60)
    connection.request("GET", "/slow")
    response = connection.getresponse()
    assert response.getheader("content-length") == str(size)
    done = 0
    # Slowly at first: what the server does not wait for would pile up in it. Then to the end.
    while part := response.read(MIB):
        assert part == block[: len(part)]
        done += len(part)
        peak = max(peak, endpoint.memory_info().rss)
        time.sleep(0.02 if done < 100 * MIB else 0.0)
    connection.close()
    assert done == size
    print(f"RSS {before / MIB:.0f} → {peak / MIB:.0f} MiB")
    assert peak - before < 48 * MIB


@pytest.mark.slow
def test_idle_endpoint_uses_less_than_one_percent_of_a_core(site: Site) -> None:
    endpoint = site.endpoint_process()
    assert endpoint is not None
    time.sleep(2)
    began, before = time.monotonic(), sum(endpoint.cpu_times()[:2])
    time.sleep(8)
    share = (sum(endpoint.cpu_times()[:2]) - before) / (time.monotonic() - began)
    print(f"{share:.2%} of a core")
    assert share < 0.01


def test_last_modified_is_never_later_than_date(site: Site) -> None:
    site.cluster.admin.put({"/future": b"x"}, modified={"/future": time.time() + 3600})
    for _ in range(3):
        headers = site.get("/future")[1]
        assert parsedate_to_datetime(headers["last-modified"]) <= parsedate_to_datetime(headers["date"])
