"""A test with `--requests` reports figures for each URL, in a table of bounded size."""

import json
from pathlib import Path

from loadgen.counting import OTHER_URLS, URLS_MAX
from loadgen.measured import Drops, UrlResult
from loadgen.reports.analysis import summarise
from loadgen.reports.html_report import to_html
from loadgen.reports.merging import merge
from loadgen.reports.report import Report, from_json, to_json
from loadgen.reports.text import to_text, urls_table
from tests.loadgen.reports.test_report import client, report, tally
from tests.loadgen.test_http_loop import OK, Raw, ran, url

__all__ = ["url"]


def written(path: Path, *lines: str) -> Path:
    path.write_text("\n".join(lines))
    return path


def report_of(*urls: str) -> Report:
    results = [UrlResult(url, tally(3), Drops(1, 1)) for url in urls]
    return report(client(0, tallies={"download": tally(3 * len(urls))}, urls=results))


def test_each_line_has_one_row_whatever_values_fill_it(url: str, tmp_path: Path) -> None:
    responses = {b"GET": OK, b"POST": b"", b"PUT": b"HTTP/1.1 503 No\r\nContent-Length: 0\r\n\r\n"}
    Raw.answer = staticmethod(lambda request: responses[request.split()[0]])
    listed = written(tmp_path / "requests", "/items/{id}", "POST /items/{id}", "PUT /a?token=hidden")
    data = written(tmp_path / "ids.csv", "id", "1", "2", "3", "4")
    result = ran(url, count=12, threads=1, listed=listed, data=data)
    rows = summarise(report(result)).urls
    assert [(row.url, row.requests, row.failed, row.bytes, row.drops) for row in rows] == [
        ("GET /items/{id}", 4, 0, 12, Drops(0, 0)),
        ("POST /items/{id}", 0, 4, 0, Drops(4, 0)),
        ("PUT /a?token=***", 0, 4, 0, Drops(0, 0)),
    ]
    assert 0 < rows[0].p50_s <= rows[0].max_s
    assert [failure.label for failure in rows[2].failures] == ["HTTP 503"]


def test_single_url_has_no_table(url: str) -> None:
    assert "per URL" not in to_text(report(ran(url, count=1)))


def test_rare_urls_beyond_the_limit_share_a_row(url: str, tmp_path: Path) -> None:
    lines = [*(f"/{number}" for number in range(URLS_MAX + 4)), "/popular", "/popular"]
    result = ran(url, count=len(lines), listed=written(tmp_path / "requests", *lines))
    rows = summarise(report(result)).urls
    assert len(result.urls) == len(rows) == URLS_MAX + 1
    assert [(row.url, row.requests) for row in rows[-2:]] == [("GET /popular", 2), (OTHER_URLS, 5)]


def test_requests_that_were_never_sent_count_for_their_urls(url: str, tmp_path: Path) -> None:
    listed = written(tmp_path / "requests", "/a", "/b")
    result = ran(url, count=10, timeout_s=1e-9, rate=20_000.0, listed=listed)
    assert [(row.url, row.failed) for row in summarise(report(result)).urls] == [("GET /a", 5), ("GET /b", 5)]


def test_merged_rows_add_up_to_the_totals_even_if_a_report_has_no_rows() -> None:
    parts = [report_of("GET /a", "GET /b"), report_of("GET /b"), report(client(0))]
    merged = merge([from_json(to_json(part)) for part in parts], ["a", "b", "c"])
    rows = json.loads(to_json(merged))["summary"]["urls"]
    assert [(row["url"], row["requests"], row["drops"]["retried"]) for row in rows] == [
        ("GET /a", 3, 1),
        ("GET /b", 6, 2),
        (OTHER_URLS, 3, 0),
    ]


def test_merged_table_is_bounded() -> None:
    parts = [report_of(*(f"GET /{host}/{number}" for number in range(URLS_MAX))) for host in "ab"]
    rows = summarise(merge(parts, ["a", "b"])).urls
    assert (len(rows), rows[-1].url, rows[-1].requests) == (URLS_MAX + 1, OTHER_URLS, 3 * URLS_MAX)


def test_url_stays_text_in_html_and_in_terminals() -> None:
    shown = report_of("GET /<script>\x1b[2J")
    assert "GET /&lt;script&gt;" in to_html(shown)
    assert r"GET /<script>\x1b[2J" in to_text(shown)


def test_long_url_is_wrapped_to_fit_the_terminal() -> None:
    table = urls_table(summarise(report_of("GET /" + "z" * 200)).urls)
    assert max(map(len, table.splitlines())) <= 100
    assert table.count("z") == 200
