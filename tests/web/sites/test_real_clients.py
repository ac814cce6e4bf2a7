"""curl, wget and Python's urllib as clients of a whole cluster, and httplint's opinion of what they get.

- Whoever follows redirects gets the page, byte for byte, of any name, from a server's own endpoint.
- Conditional and range requests work through the redirect, and so does a download that is resumed.
- `curl -T` uploads through the gateway; a client that waits for 100-continue sends its body once.
- httplint has nothing above a notice on redirects and pages.
"""

import http.client
import subprocess
import time
import urllib.parse
import urllib.request
from pathlib import Path
from typing import NamedTuple

import pytest
from httplint import HttpResponseLinter, levels

from tests.support.launcher.launch import Cluster
from tests.support.launcher.supervised import SITE
from tests.support.waiting import until
from tests.web.sites.client import ask

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

INDEX = (SITE / "index.html").read_bytes()
NAMES = (
    "/with space.txt",
    "/naïve/ünïcode.txt",
    "/percent%2Fin it.txt",
    "/a+b&c=d;e.txt",
    "/tilde~/q?x#y.txt",
)
LARGE = bytes(range(256)) * 20_000  # five chunks


@pytest.fixture(scope="module", autouse=True)
def pages(cluster: Cluster) -> None:
    cluster.admin.put({name: name.encode() for name in NAMES} | {"/large.bin": LARGE})


class Answer(NamedTuple):
    status: int
    url: str
    redirects: int
    uploaded: int
    body: bytes
    trace: str

    def header(self, name: str) -> str:
        """Of the last answer; empty if it has none."""
        marks = [line[2:] for line in self.trace.splitlines() if line.startswith("< ")]
        start = max(at for at, line in enumerate(marks) if line.startswith("HTTP/"))
        found = [line for line in marks[start:] if line.lower().startswith(f"{name.lower()}:")]
        return found[0].partition(":")[2].strip() if found else ""

    @property
    def statuses(self) -> list[int]:
        """Of all answers, in order, the 100s too."""
        lines = [line for line in self.trace.splitlines() if line.startswith("< HTTP/")]
        return [int(line.split()[2]) for line in lines]


def curl(url: str, *flags: str) -> Answer:
    """curl -L, which must end well."""
    written = "\n%{http_code} %{url_effective} %{num_redirects} %{size_upload}"
    # A proxy of the machine's has no part in this.
    command = ["curl", "-sSvL", "--max-time", "60", "--noproxy", "*", "-w", written, *flags, url]
    done = subprocess.run(command, capture_output=True, timeout=90, check=False)
    trace = done.stderr.decode("utf-8", "replace")
    assert done.returncode == 0, trace
    body, _, told = done.stdout.rpartition(b"\n")
    status, effective, redirects, uploaded = told.decode().split()
    return Answer(int(status), effective, int(redirects), int(uploaded), body, trace)


URLLIB = urllib.request.build_opener(urllib.request.ProxyHandler({}))


# -- following redirects ------------------------------------------------------------------


def test_curl_is_sent_to_a_server_that_holds_the_page(cluster: Cluster) -> None:
    answer = curl(f"{cluster.gateway}/index.html")
    assert (answer.status, answer.body, answer.redirects) == (200, INDEX, 1)
    endpoints = cluster.http_endpoints()
    holders = [endpoints[name] for name in cluster.holders("/index.html")]
    assert answer.url.removesuffix("/index.html") in holders
    assert answer.statuses == [302, 200]


def test_wget_gets_the_page(cluster: Cluster) -> None:
    command = ["wget", "-qO-", "--no-proxy", "--tries=1", "--timeout=30", f"{cluster.gateway}/docs/get.html"]
    done = subprocess.run(command, capture_output=True, timeout=60, check=True)
    assert done.stdout == (SITE / "docs" / "get.html").read_bytes()


def test_urllib_gets_the_page(cluster: Cluster) -> None:
    with URLLIB.open(f"{cluster.gateway}/data/pages.json", timeout=30) as answer:
        assert answer.read() == (SITE / "data" / "pages.json").read_bytes()
        assert not answer.url.startswith(cluster.gateway)
        assert answer.headers["Content-Type"].startswith("application/json")


@pytest.mark.parametrize("name", NAMES)
def test_page_names_with_special_characters_are_served(cluster: Cluster, name: str) -> None:
    assert curl(cluster.gateway + urllib.parse.quote(name)).body == name.encode()


@pytest.mark.parametrize("path", ["/", "/patterns/", "/patterns"])
def test_directory_path_serves_its_index_page(cluster: Cluster, path: str) -> None:
    answer = curl(cluster.gateway + path)
    assert answer.body == (SITE / path.strip("/") / "index.html").read_bytes()
    # Relative links start from here.
    assert urllib.parse.urlsplit(answer.url).path.startswith(path.rstrip("/") + "/")


def test_every_page_of_the_site_is_served_with_its_type(cluster: Cluster) -> None:
    kinds = {".html": "text/html", ".css": "text/css", ".svg": "image/svg+xml", ".png": "image/png",
             ".woff2": "font/woff2", ".json": "application/json", ".txt": "text/plain"}  # fmt: skip
    for file in SITE.rglob("*.*"):
        with URLLIB.open(f"{cluster.gateway}/{file.relative_to(SITE)}", timeout=30) as answer:
            assert answer.read() == file.read_bytes(), file
            if file.suffix in kinds:
                assert answer.headers.get_content_type() == kinds[file.suffix], file


def test_every_server_serves_every_page(cluster: Cluster) -> None:
    """A visit stays where it was sent, whatever it asks for: small or large, held there or not."""
    for name, body in {"/index.html": INDEX, "/docs/put.html": None, "/large.bin": LARGE}.items():
        for endpoint in cluster.http_endpoints().values():
            answer = curl(endpoint + name)
            assert (answer.status, answer.redirects) == (200, 0)
            assert answer.body == (body or (SITE / name[1:]).read_bytes())


def test_redirects_are_temporary_and_not_cacheable(cluster: Cluster) -> None:
    status, headers, _ = ask(f"{cluster.gateway}/index.html", origin="http://localhost:5173")
    assert (status, headers["Cache-Control"], headers["Access-Control-Allow-Origin"]) == (
        302,
        "no-store",
        "*",
    )
    assert "rel=duplicate" in headers["Link"].replace('"', ""), "the other holder"


def test_visits_count_in_the_load_figures(cluster: Cluster) -> None:
    def visits() -> int:
        return sum(server.served for server in cluster.status().servers)

    before = visits()
    for _ in range(10):
        curl(f"{cluster.gateway}/index.html")
    until(lambda: visits() >= before + 10, "ten visits more in the status")


# -- conditions and ranges ------------------------------------------------------------------


def test_conditional_requests_work_through_a_redirect(cluster: Cluster) -> None:
    url = f"{cluster.gateway}/index.html"
    first = curl(url)
    etag, modified = first.header("ETag"), first.header("Last-Modified")
    assert etag.startswith('"') and first.header("Cache-Control") == "no-cache"

    assert curl(url, "-H", f"If-None-Match: {etag}").statuses == [302, 304]
    assert curl(url, "-H", f"If-Modified-Since: {modified}").statuses == [302, 304]
    assert curl(url, "-H", 'If-None-Match: "other"').body == INDEX
    assert curl(url, "-H", 'If-Match: "other"').statuses == [302, 412]
    assert curl(url, "-H", f"If-Match: {etag}").body == INDEX


def test_range_requests_work_through_a_redirect(cluster: Cluster) -> None:
    url = f"{cluster.gateway}/large.bin"
    part = curl(url, "-r", "1048570-1048585")
    assert (part.status, part.body) == (206, LARGE[1048570:1048586])
    assert part.header("Content-Range") == f"bytes 1048570-1048585/{len(LARGE)}"
    assert curl(url, "-r", "-50").body == LARGE[-50:]
    assert curl(url, "-r", f"{len(LARGE) - 3}-").body == LARGE[-3:]

    beyond = curl(url, "-r", f"{len(LARGE)}-")
    assert (beyond.status, beyond.header("Content-Range")) == (416, f"bytes */{len(LARGE)}")

    etag = part.header("ETag")
    assert curl(url, "-r", "0-9", "-H", f"If-Range: {etag}").body == LARGE[:10]
    assert curl(url, "-r", "0-9", "-H", 'If-Range: "other"').body == LARGE


def test_a_download_is_resumed(cluster: Cluster, tmp_path: Path) -> None:
    half = tmp_path / "half.bin"
    half.write_bytes(LARGE[:1_234_567])
    answer = curl(f"{cluster.gateway}/large.bin", "-C", "-", "-o", str(half))
    assert answer.status == 206
    assert half.read_bytes() == LARGE


def test_head_request_returns_the_length_through_a_redirect(cluster: Cluster) -> None:
    answer = curl(f"{cluster.gateway}/large.bin", "-I")
    assert answer.statuses == [302, 200]
    assert answer.header("Content-Length") == str(len(LARGE))
    assert answer.header("Accept-Ranges") == "bytes"


# -- uploads ------------------------------------------------------------------------------------


def test_gateway_accepts_an_upload_without_a_redirect(cluster: Cluster, tmp_path: Path) -> None:
    file = tmp_path / "page.bin"
    file.write_bytes(LARGE)
    url = f"{cluster.gateway}/uploaded/page.bin"
    # Told to go on, or without asking.
    answer = curl(url, "-H", "Expect: 100-continue", "--expect100-timeout", "50", "-T", str(file))
    assert answer.statuses == [100, 201]
    assert answer.uploaded == len(LARGE)
    assert len(cluster.holders("/uploaded/page.bin")) == 2
    assert curl(url).body == LARGE

    file.write_bytes(LARGE[::-1])
    assert curl(url, "-H", "Expect:", "-T", str(file)).statuses == [204]
    assert curl(url).body == LARGE[::-1]


def test_a_page_is_uploaded_and_removed(cluster: Cluster, tmp_path: Path) -> None:
    file = tmp_path / "page.html"
    file.write_bytes(b"<p>hello</p>\n")
    url = f"{cluster.gateway}/a/page.html"
    assert curl(url, "-T", str(file)).status == 201
    answer = curl(url)
    assert answer.body == file.read_bytes()
    assert answer.header("Content-Type").startswith("text/html")
    assert curl(url, "-X", "DELETE").status == 204
    assert curl(url).status == 404


def test_conditional_put_returns_412_if_its_precondition_fails(cluster: Cluster, tmp_path: Path) -> None:
    file = tmp_path / "page.txt"
    url = f"{cluster.gateway}/conditional.txt"

    def write(body: bytes, condition: str) -> int:
        file.write_bytes(body)
        return curl(url, "-H", condition, "-T", str(file)).status

    assert write(b"one", "If-None-Match: *") == 201
    assert write(b"two", "If-None-Match: *") == 412
    etag = curl(url).header("ETag")
    assert write(b"two", f"If-Match: {etag}") == 204
    assert write(b"three", f"If-Match: {etag}") == 412
    assert curl(url).body == b"two"


# -- what httplint says ----------------------------------------------------------------------------


def lint(url: str, method: str = "GET", **headers: str) -> tuple[int, str | None, list[str]]:
    """The answer's status and Location, and what httplint says of it that is more than a notice."""
    split = urllib.parse.urlsplit(url)
    connection = http.client.HTTPConnection(split.netloc, timeout=30)
    try:
        connection.request(method, url.removeprefix(f"http://{split.netloc}"), headers=headers)
        answer = connection.getresponse()
        body = answer.read()
    finally:
        connection.close()
    linter = HttpResponseLinter(start_time=time.time(), no_content=method == "HEAD")
    linter.base_uri = url
    linter.process_response_topline(b"HTTP/1.1", str(answer.status).encode(), answer.reason.encode())
    linter.process_headers([(key.encode(), value.encode()) for key, value in answer.msg.raw_items()])
    linter.feed_content(body)
    linter.finish_content(True)
    grave = [note for note in linter.notes if note.level in (levels.WARN, levels.BAD)]
    return answer.status, answer.headers["Location"], [f"{note.subject}: {note.summary}" for note in grave]


@pytest.mark.parametrize("name", ["/index.html", "/assets/style.css", "/assets/app.js", "/assets/spread.png",
                                  "/assets/wordmark.woff2", "/assets/favicon.svg", "/data/pages.json",
                                  "/robots.txt", "/large.bin"])  # fmt: skip
def test_httplint_has_no_warnings_for_a_redirect_and_its_page(cluster: Cluster, name: str) -> None:
    for method in ("GET", "HEAD"):
        status, page, said = lint(cluster.gateway + name, method)
        assert (status, said) == (302, [])
        assert page is not None
        status, _, said = lint(page, method)
        assert (status, said) == (200, [])


def test_httplint_has_no_warnings_for_range_error_and_status_responses(cluster: Cluster) -> None:
    _, page, _ = lint(f"{cluster.gateway}/index.html")
    assert page is not None
    etag = curl(page).header("ETag")
    for url, status, headers in (
        (page, 206, {"Range": "bytes=0-99"}),
        (page, 304, {"If-None-Match": etag}),
        (page, 416, {"Range": "bytes=9999999-"}),
        (f"{cluster.gateway}/patterns", 302, {}),
        (f"{cluster.gateway}/no/such/page", 404, {}),
        (f"{cluster.gateway}/health", 200, {}),
        (f"{cluster.gateway}/_dws/", 200, {}),
        (f"{cluster.gateway}/_dws/status", 200, {}),
    ):
        answered, _, said = lint(url, **headers)
        assert (url, answered, said) == (url, status, [])
