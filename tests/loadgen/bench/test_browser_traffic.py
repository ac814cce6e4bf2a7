"""The benchmark's browser traffic: what is requested, how responses are checked, and what wrk sends."""

import gzip
import shutil
from collections import Counter
from collections.abc import Iterator
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from loadgen.bench import table
from loadgen.bench.comparison import Sender
from loadgen.bench.driving import DriverFailed
from loadgen.bench.figures import Machine, Result
from loadgen.bench.one_host.http2 import HTTP2_STAGES
from loadgen.bench.response_checks import check_files
from loadgen.bench.run import SMALL, Run
from loadgen.bench.site_files import FILE_MAX_BYTES, FILE_MIN_BYTES, precompress, read_site, write_files
from loadgen.bench.stages import measure_round
from loadgen.bench.traffic import VISITORS, Browsers, draw_by_zipf, draw_evenly
from tests.loadgen.builders import serving

URL = "http://127.0.0.1:8080/docs"
PAGES = [f"/{number}.html" for number in range(100)]
BODY = b"text " * 100


@cache
def browsers_of(url: str) -> Browsers:
    return Browsers(url, PAGES)


def fields_of(request: str) -> dict[str, str]:
    head, end, rest = request.partition("\r\n\r\n")
    assert end and not rest
    return dict(line.split(": ", 1) for line in head.split("\r\n")[1:])


def test_zipf_weights_fall_with_the_rank() -> None:
    counts = [count for _, count in Counter(draw_by_zipf(PAGES, 50_000)).most_common()]
    assert len(counts) == len(PAGES)
    assert counts[0] / counts[1] == pytest.approx(2, rel=0.1)
    assert counts[0] / counts[9] == pytest.approx(10, rel=0.1)


def test_random_page_selection_is_deterministic() -> None:
    assert draw_by_zipf(PAGES, 100) == draw_by_zipf(PAGES[::-1], 100)
    assert draw_evenly(PAGES, 100) == draw_evenly(PAGES, 100)


def test_even_draws_favour_no_page() -> None:
    counts = Counter(draw_evenly(PAGES, 50_000))
    assert all(400 < counts[path] < 600 for path in PAGES)


@pytest.mark.parametrize(
    ("path", "destination", "accept"),
    [
        ("/a.html", "document", "text/html,"),
        ("/a.css", "style", "text/css,"),
        ("/a.js", "script", "*/*"),
        ("/a.png", "image", "image/avif,"),
        ("/a.json", "empty", "*/*"),
    ],
)
def test_a_request_has_the_fields_for_its_file_type(path: str, destination: str, accept: str) -> None:
    request = browsers_of(URL).traffic([path]).request(0)
    fields = fields_of(request)
    assert request.startswith(f"GET /docs{path} HTTP/1.1\r\n")
    assert len(fields) == 12 and fields["Host"] == "127.0.0.1:8080"
    assert fields["Sec-Fetch-Dest"] == destination and fields["Accept"].startswith(accept)


def test_paths_are_percent_encoded() -> None:
    assert browsers_of(URL).traffic(["/a é.js"]).request(0).startswith("GET /docs/a%20%C3%A9.js ")


def test_cookies_and_referrers_vary_and_include_the_site_cookie() -> None:
    traffic = Browsers(URL, PAGES, "release=1").traffic(draw_by_zipf(PAGES, 1_000))
    requests = [traffic.request(number) for number in range(20_000)]
    fields = [fields_of(request) for request in requests]
    cookies = {each["Cookie"] for each in fields}
    assert 0.95 * VISITORS < len(cookies) <= VISITORS
    assert {cookie.split("; ").index("release=1") for cookie in cookies} == {0, 1, 2}
    assert {each["Referer"] for each in fields} == {URL + path for path in PAGES}
    assert len(set(requests)) > 0.99 * len(requests)


def test_read_site_returns_only_visible_files_within_the_size_limits(tmp_path: Path) -> None:
    kept = {"/a/index.html": b"x" * FILE_MIN_BYTES, "/large.png": b"x" * FILE_MAX_BYTES}
    left_out = {"/tiny.js": b"x", "/huge.js": b"x" * (FILE_MAX_BYTES + 1), "/.git/config": BODY}
    write_files(tmp_path, kept | left_out)
    (tmp_path / "link.html").symlink_to(tmp_path / "a/index.html")
    assert read_site(tmp_path) == kept
    assert list(precompress(kept, gzip.compress)) == ["/a/index.html"]


def test_without_a_site_the_rows_are_skipped_with_a_remedy(tmp_path: Path) -> None:
    keys = ["host-h2", "caddy-h2"]
    result = Result(Machine(2, "", "", 0.0), 1, 0, {}, [table.series_of(key) for key in keys])
    measure_round(Run(result, keys, tmp_path, SMALL, print, tmp_path / "none"), HTTP2_STAGES)
    [message] = result.missing
    assert "python3.11-doc" in message and "--site" in message
    assert not any(series.rates for series in result.series)


class Site(ThreadingHTTPServer):
    """A server that returns BODY for every path, and records the paths."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.paths: list[str] = []
        self.status = 200
        self.compresses = True

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignore the connections that wrk resets when it ends."""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Site

    def do_GET(self) -> None:
        site, etag = self.server, f'"{self.path}"'
        site.paths.append(self.path)
        body = gzip.compress(BODY) if site.compresses else BODY
        self.send_response_only(site.status)
        self.send_header("ETag", etag)
        self.send_header("Content-Length", str(len(body)))
        if site.compresses:
            self.send_header("Content-Encoding", "gzip")
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def site() -> Iterator[Site]:
    with Site() as server, serving(server):
        yield server


@pytest.mark.parametrize(
    ("setting", "value", "message"),
    [
        ("status", 307, "status 307, expected 200"),
        ("compresses", False, "uncompressed body"),
    ],
)
def test_a_server_that_answers_differently_fails_the_checks(
    site: Site, setting: str, value: object, message: str
) -> None:
    files = dict.fromkeys(PAGES, BODY)
    check_files(browsers_of(site.url), files, PAGES)
    setattr(site, setting, value)
    with pytest.raises(DriverFailed, match=message):
        check_files(browsers_of(site.url), files, PAGES)


@pytest.mark.skipif(shutil.which("wrk") is None, reason="wrk is not installed here")
def test_successive_counted_sends_never_repeat_a_page(site: Site, tmp_path: Path) -> None:
    paths = [f"/{number}.jpg" for number in range(600)]
    sender = Sender("row", site.url, Browsers(site.url, PAGES).traffic(paths), (), tmp_path)
    turns = [sender.send(4, 200) for _ in range(3)]
    assert all(190 <= turn.requests <= 200 and not turn.failed for turn in turns)
    assert len(site.paths) == len(set(site.paths)) >= 570
