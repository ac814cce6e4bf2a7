"""The benchmark's browser traffic: what is requested, and what wrk sends."""

import shutil
from collections import Counter
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from loadgen.bench import table
from loadgen.bench.bench import ALL_STAGES
from loadgen.bench.comparison import Sender
from loadgen.bench.figures import Machine, Result
from loadgen.bench.long_tail import VISITORS, browser_traffic, draw_by_zipf
from loadgen.bench.run import SMALL, Run, measure_round
from tests.loadgen.builders import serving

URL = "http://127.0.0.1:8080"
PAGES = [f"/{number}.html" for number in range(100)]
BODY = b"text " * 100


def request_of(columns: list[list[str]], number: int) -> str:
    return "".join(column[number % len(column)] for column in columns)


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
    assert browser_traffic(URL, PAGES) == browser_traffic(URL, PAGES)


def test_even_draws_favour_no_page() -> None:
    counts = Counter(head.split()[1] for head in browser_traffic(URL, PAGES)[0][:50_000])
    assert all(400 < counts[path] < 600 for path in PAGES)


def test_cookies_and_referrers_vary() -> None:
    traffic = browser_traffic(URL, PAGES)
    requests = [request_of(traffic, number) for number in range(20_000)]
    fields = [fields_of(request) for request in requests]
    cookies = {each["Cookie"] for each in fields}
    assert 0.95 * VISITORS < len(cookies) <= VISITORS
    assert len({each["Referer"] for each in fields}) > 800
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
    lines = [f"GET /{number}.jpg HTTP/1.1\r\n" for number in range(600)]
    sender = Sender("row", site.url, [lines, ["Host: site\r\n\r\n"]], tmp_path)
    turns = [sender.send(4, 200) for _ in range(3)]
    assert all(190 <= turn.requests <= 200 and not turn.failed for turn in turns)
    assert len(site.paths) == len(set(site.paths)) >= 570
