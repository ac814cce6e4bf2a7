"""The HTML files: whole, self-contained, escaped, sane on reports of every kind; and the charts in them."""

import re
import subprocess
import sys
from html.parser import HTMLParser
from typing import Any
from xml.etree import ElementTree

import pytest
from hypothesis import given
from hypothesis import strategies as st

from loadgen.measured import (
    BookEntry,
    ClientResult,
    Failure,
    Interval,
    Machine,
    NodeSample,
    NodeUse,
    Tally,
)
from loadgen.plan import Plan
from loadgen.reports import html_report
from loadgen.reports.analysis import summarise
from loadgen.reports.comparing import compare
from loadgen.reports.html_charts import Bar, Line, bars, line_chart, text
from loadgen.reports.html_report import comparison_html, to_html
from loadgen.reports.record import Check
from loadgen.reports.report import Report, from_json, to_json
from tests.loadgen.builders import times_ms

HOSTILE = "<script>alert('x')</script>\"'&\x00\x1b[31m"


def interval(at_s: float, requests: int, failed: int = 0) -> Interval:
    latency = times_ms(*[5.0] * requests).to_plain()
    return Interval(at_s, 0.5, requests, failed, requests * 10, requests * 1000, latency)


def node(name: str, **fields: Any) -> NodeUse:
    def samples(begin: int, end: int, cpu: float) -> list[NodeSample]:
        return [NodeSample(at / 2, at * cpu, 10**8, 0, at * 1000, 0, 0) for at in range(begin, end)]

    return NodeUse(name, "webserver", 1, samples(-4, 0, 0.01), samples(0, 20, 0.1), **fields)


def report(name: str = "web-1", **fields: Any) -> Report:
    failures = [Failure(f"Timed{name}", 3, 4.2, f"no answer from {name}")]
    tallies = {
        "download": Tally(180, 1800, 180_000, failures, times_ms(*range(1, 181)).to_plain()),
        "upload": Tally(20, 200, 20_000, [], times_ms(*range(1, 21)).to_plain()),
    }
    intervals = [interval(at / 2, 0 if 8 <= at < 11 else 20, 1 if at == 8 else 0) for at in range(20)]
    client = ClientResult(0, 10.0, 3.0, tallies, {name: 2000}, times_ms(0.1).to_plain(), intervals, 10.5)
    fields.setdefault("plan", Plan(clients=1, rate=20.0, request="mixed"))
    fields.setdefault("machine", Machine(64, 2**34, "3.11", name, "27.0", "4.3.5", 0.5))
    return Report(
        "2030-01-01T00:00:00+00:00", "test", pages=100, servers=[name, "web-2"], interrupted=True,
        clients=[client], nodes=[node(name, died_at_s=4.0, note=f"{name} was killed"), node("web-2")],
        book=[BookEntry(name, 12.0, 2000, 10**6, [(f"/{name}", 50, 1000)])], prefix=f"/load/{name}",
        command=["dws-loadgen", "run", "--choice", name], checks=[Check("p99>1s", True, "p99 is 2 ms")],
        **fields,
    )  # fmt: skip


class Page(HTMLParser):
    """Tags, attributes and text, and whether all that was opened is closed."""

    VOID = frozenset({"meta", "br", "hr", "img", "input", "link"})

    def __init__(self, source: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.tags: list[str] = []
        self.attributes: list[tuple[str, str | None]] = []
        self.text = ""
        self.feed(source)
        self.close()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)
        self.attributes += attrs
        if tag not in self.VOID:
            self.open.append(tag)

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)
        self.attributes += attrs

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        self.text += data


def checked(source: str) -> Page:
    """A page that is whole and needs nothing from elsewhere."""
    page = Page(source)
    assert not page.open
    assert source.startswith("<!DOCTYPE html>")
    assert not {"script", "link", "img", "iframe", "object", "embed", "base"} & set(page.tags)
    assert not [
        name for name, _ in page.attributes if name.startswith("on") or name in ("src", "href", "style")
    ]
    assert "url(" not in source and "@import" not in source and "://" not in source.replace("tcp://", "")
    assert not re.search(r"\b(nan|inf)\b", source, re.IGNORECASE)
    return page


def wide_chart(source: str) -> ElementTree.Element:
    return ElementTree.fromstring(source[source.index("<svg") : source.index("</svg>")] + "</svg>")


def curves(source: str) -> list[list[tuple[float, float]]]:
    """Return the positions of the points of each line in the first chart."""
    paths = wide_chart(source).iterfind(".//path[@class='line s1']")
    pairs = [re.findall(r"[ML] (\S+) (\S+)", path.get("d")) for path in paths]
    return [[(float(x), float(y)) for x, y in line] for line in pairs]


def labels(source: str, axis: str) -> list[str]:
    return [label.text for label in wide_chart(source).iterfind(f".//g[@class='axis {axis}']/g/text")]


def test_html_report_has_all_sections_and_shows_the_verdict_first() -> None:
    page = checked(to_html(report()))
    for said in (
        "Throughput over time", "Response time over time", "Percentile spectrum", "Share per server",
        "Failures by kind", "CPU of each node", "Memory of each node", "Node resource usage",
        "Server statistics", "How to reproduce", "no answer from web-1", "web-1 was killed",
        "dws-loadgen run --choice web-1",
        "64 cores, 16.0 GiB", "libzmq 4.3.5", "fail if p99>1s: p99 is 2 ms", "Interrupted",
        "open loop, 20 requests",
        "Downtime of 1.5 s in total: 1.5 s at 4.0 s",
    ):  # fmt: skip
        assert said in page.text, said
    assert page.text.index("availability 98.522%") < page.text.index("Throughput over time")
    assert page.tags.count("svg") >= 2 * 5


def test_time_charts_mark_outages_and_node_deaths() -> None:
    source = to_html(report())
    over_time = source[source.index("Throughput over time") : source.index("Percentile spectrum")]
    for said in ("<title>web-1 (webserver) died 4.0 s after the start", "<title>1.5 s of downtime"):
        assert over_time.count(said) == 4, "in both charts, in both widths"
    assert over_time.count('class="death"') == over_time.count('class="out"') == 4
    assert over_time.count("web-1 died at 4.0 s</li>") == 2


def test_missing_node_samples_leave_a_gap_in_the_chart() -> None:
    def lines(gone: bool) -> int:
        one = node("web-1")
        one.loaded = [sample for sample in one.loaded if not (gone and 2 < sample.at_s < 6)]
        made = to_html(Report("", "", Plan(), 0, [], False, [], nodes=[one]))
        return len(curves(made[made.index("Memory of each node") :]))

    assert (lines(gone=False), lines(gone=True)) == (1, 2)


def test_html_report_escapes_names_and_failure_messages() -> None:
    source = to_html(report(HOSTILE))
    page = checked(source)
    assert "<script" not in source and "\x00" not in source and "\x1b" not in source
    assert page.text.count("<script>alert('x')</script>") >= 6
    comparison = compare(report(HOSTILE), report(), (HOSTILE, "b"))
    assert "<script" not in comparison_html(comparison, report(HOSTILE), report())


@pytest.mark.parametrize(
    "bare",
    [
        Report("", "", Plan(clients=1), 0, [], False, []),
        Report("", "", Plan(clients=1), 0, [], True, [ClientResult(0, 0.0, 0.0, {}, {})]),
        Report("", "", Plan(), 1, ["a"], False, [ClientResult(0, 1e-9, 0, {}, {}, None, [interval(0.0, 1)])]),
        Report("", "", Plan(), 1, ["a"], False, [ClientResult(0, 1, 0, {}, {}, None, [interval(0.0, 0, 5)])]),
        Report("", "", Plan(), 1, [], False, [], nodes=[NodeUse("x", "y", 0, [], [])]),
        Report("", "", Plan(), 1, [], False, [],
               nodes=[NodeUse("x", "y", 0, [], [NodeSample(1.0, 0, 0, 0, 0, 0, 0)] * 3)]),
    ],
)  # fmt: skip
def test_nearly_empty_reports_render_as_valid_html(bare: Report) -> None:
    checked(to_html(bare))
    checked(to_html(from_json(to_json(bare))))
    checked(comparison_html(compare(bare, bare, ("a", "b")), bare, bare))


def test_title_summarises_throughput_and_failures() -> None:
    assert html_report.title(summarise(report())) == "200 pages per second, 3 of 203 failed"
    assert html_report.title(summarise(Report("", "", Plan(), 0, [], False, []))) == "No request was made"


def test_charts_omit_a_very_short_final_slice() -> None:
    whole = report()
    assert len(html_report.slices_of(whole)) == 20
    whole.clients[0].elapsed_s = 9.6
    assert len(html_report.slices_of(whole)) == 19


def test_comparison_highlights_worse_values_but_not_unchanged_values() -> None:
    slow = report()
    slow.clients[0].elapsed_s = 20.0
    source = comparison_html(compare(report(), slow, ("a", "b")), report(), slow)
    assert '<td class="l worse">worse</td>' in source and '<td class="l">≈</td>' in source


def test_html_comparison_shows_the_verdict_and_caveats() -> None:
    first, second = report(), report("web-9")
    page = checked(comparison_html(compare(first, second, ("a.json", "b.json")), first, second))
    assert "b.json is about as fast as a.json (ratio 1.00)" in page.text
    assert "The machines differ" in page.text


# -- charts ------------------------------------------------------------------------------------


FINITE = st.just(0.0) | st.floats(1e-6, 1e9)


@given(st.lists(st.tuples(FINITE, st.none() | FINITE), max_size=30), st.booleans())
def test_a_line_never_leaves_the_chart(points: list[tuple[float, float | None]], logarithmic: bool) -> None:
    drawn = line_chart("t", [Line("l", points, filled=True)], logarithmic=logarithmic)
    assert all(0 <= x <= 720 and 0 <= y <= 270 for curve in curves(drawn) for x, y in curve)


def test_logarithmic_axis_gives_each_decade_the_same_height() -> None:
    drawn = line_chart("t", [Line("l", [(0, 0.3), (1, 3), (2, 30)])], logarithmic=True)
    [[(_, first), (_, second), (_, third)]] = curves(drawn)
    assert first - second == pytest.approx(second - third, abs=0.2) and first > second
    assert sorted(map(float, labels(drawn, "left"))) == [0.1, 0.2, 0.5, 1, 2, 5, 10, 20, 50, 100]


def test_percentile_axis_ends_at_the_rarest_request() -> None:
    drawn = html_report.spectrum([("reads", times_ms(*range(1, 1001)))])
    assert labels(drawn, "bottom") == ["p50", "p90", "p99", "p99.9"]


def test_chart_breaks_lines_at_gaps_and_draws_isolated_points_as_dots() -> None:
    drawn = line_chart("t", [Line("l", [(0, 1), (1, 2), (2, None), (3, 1), (4, None)])])
    assert len(curves(drawn)) == len(wide_chart(drawn).findall(".//path[@class='dot s1']")) == 1


def test_chart_library_is_imported_only_to_draw() -> None:
    code = "import sys, loadgen.worker, loadgen.reports.html_report; sys.exit('leather' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_bar_labels_are_escaped_and_widths_are_clamped() -> None:
    drawn = bars("t", [Bar('<b>"', 5.0, "5 & 6"), Bar("b", -1.0, "")], most=2.0)
    assert "&lt;b&gt;&quot;" in drawn and "5 &amp; 6" in drawn
    assert re.findall(r'width="([\d.]+)"', drawn) == ["100", "100.00", "100", "0.00"]


def test_control_characters_are_made_visible() -> None:
    assert text("a\x07b\u202e") == "a�b�"
