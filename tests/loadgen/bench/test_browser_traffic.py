"""The benchmark's browser traffic: what is requested, and what wrk sends."""

import shutil
from collections import Counter
from collections.abc import Iterator
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from loadgen.bench import table
from loadgen.bench.bench import ALL_STAGES
from loadgen.bench.comparison import Sender
from loadgen.bench.figures import Machine, Result
from loadgen.bench.run import SMALL, Run
from loadgen.bench.stages import measure_round
from loadgen.bench.traffic import VISITORS, Browsers, Traffic, draw_by_zipf, draw_evenly
from tests.loadgen.builders import serving

URL = "http://127.0.0.1:8080/docs"
PAGES = [f"/{number}.html" for number in range(100)]
BODY = b"text " * 100


@cache
def browsers_of(url: str) -> Browsers:
    return Browsers(url, PAGES)


def request_of(traffic: Traffic, number: int = 0) -> str:
    return "".join(column[number % len(column)] for column in traffic.columns)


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


def test_paths_are_percent_encoded() -> None:
    assert request_of(browsers_of(URL).traffic(["/a é.js"])).startswith("GET /docs/a%20%C3%A9.js ")


def test_cookies_and_referrers_vary() -> None:
    traffic = browsers_of(URL).traffic(draw_by_zipf(PAGES, 1_000))
    requests = [request_of(traffic, number) for number in range(20_000)]
    fields = [fields_of(request) for request in requests]
    cookies = {each["Cookie"] for each in fields}
    assert 0.95 * VISITORS < len(cookies) <= VISITORS
    assert {each["Referer"] for each in fields} == {URL + path for path in PAGES}
    assert len(set(requests)) > 0.99 * len(requests)


def test_without_a_site_the_rows_are_skipped_with_a_remedy(tmp_path: Path) -> None:
    keys = ["backup-first", "backup-next"]
    result = Result(Machine(2, "", "", 0.0), 1, 0, {}, [table.series_of(key) for key in keys])
    measure_round(Run(result, keys, tmp_path, SMALL, print, tmp_path / "none"), ALL_STAGES)
    [message] = result.missing
    assert "python3.11-doc" in message and "--site" in message
    assert not any(series.rates for series in result.series)


class Site(ThreadingHTTPServer):
    """A server that returns BODY for every path, and records the paths."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.paths: list[str] = []

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignore the connections that wrk resets when it ends."""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Site

    def do_GET(self) -> None:
        self.server.paths.append(self.path)
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(BODY)))
        self.end_headers()
        self.wfile.write(BODY)


@pytest.fixture
def site() -> Iterator[Site]:
    with Site() as server, serving(server):
        yield server


@pytest.mark.skipif(shutil.which("wrk") is None, reason="wrk is not installed here")
def test_successive_counted_sends_never_repeat_a_page(site: Site, tmp_path: Path) -> None:
    paths = [f"/{number}.jpg" for number in range(600)]
    sender = Sender("row", site.url, Browsers(site.url, PAGES).traffic(paths), tmp_path)
    turns = [sender.send(4, 200) for _ in range(3)]
    assert all(190 <= turn.requests <= 200 and not turn.failed for turn in turns)
    assert len(site.paths) == len(set(site.paths)) >= 570
