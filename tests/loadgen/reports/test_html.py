"""The HTML files: whole, self-contained, escaped, sane on reports of every kind; and the charts in them."""

import re
from html.parser import HTMLParser
from typing import Any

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
from loadgen.reports.comparing import compare
from loadgen.reports.html_charts import Axis, Bar, Line, bars, line_chart, linear, logarithmic, nines, text
from loadgen.reports.html_compare import to_html as compared_html
from loadgen.reports.html_report import to_html
from loadgen.reports.report import Check, Report, from_json, summarise, to_json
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
    for name in ("web-1 died", "1.5 s of downtime"):
        assert over_time.count(name) >= 4, "in both charts, in both widths"
    assert over_time.count('class="death"') == over_time.count('class="out"') == 4


def test_missing_node_samples_leave_a_gap_in_the_chart() -> None:
    def lines(gone: bool) -> int:
        one = node("web-1")
        one.loaded = [sample for sample in one.loaded if not (gone and 2 < sample.at_s < 6)]
        made = to_html(Report("", "", Plan(), 0, [], False, [], nodes=[one]))
        memory = made[made.index("Memory of each node") :].split("</svg>")[0]
        path = re.search(r'<path class="line[^>]* d="([^"]*)"', memory)
        assert path
        return path[1].count("M")

    assert (lines(gone=False), lines(gone=True)) == (1, 2)


def test_html_report_escapes_names_and_failure_messages() -> None:
    source = to_html(report(HOSTILE))
    page = checked(source)
    assert "<script" not in source and "\x00" not in source and "\x1b" not in source
    assert page.text.count("<script>alert('x')</script>") >= 6
    comparison = compare(report(HOSTILE), report(), (HOSTILE, "b"))
    assert "<script" not in compared_html(comparison, report(HOSTILE), report())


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
    checked(compared_html(compare(bare, bare, ("a", "b")), bare, bare))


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
    source = compared_html(compare(report(), slow, ("a", "b")), report(), slow)
    assert '<td class="l worse">worse</td>' in source and '<td class="l">≈</td>' in source


def test_html_comparison_shows_the_verdict_and_caveats() -> None:
    first, second = report(), report("web-9")
    page = checked(compared_html(compare(first, second, ("a.json", "b.json")), first, second))
    assert "b.json is about as fast as a.json (ratio 1.00)" in page.text
    assert "The machines differ" in page.text


# -- charts ------------------------------------------------------------------------------------


FINITE = st.floats(0, 1e15, allow_nan=False)


@given(st.lists(FINITE, max_size=5), st.integers(1, 10))
def test_a_linear_axis_holds_all_values(values: list[float], ticks: int) -> None:
    axis = linear(values, str, ticks)
    assert axis.high > axis.low
    assert all(0 <= axis.position(value) <= 1 for value in values)
    assert max(values, default=0.0) <= axis.high * (1 + 1e-9)
    assert 2 <= len(axis.ticks) <= ticks + 2


@given(st.lists(st.floats(1e-9, 1e9), max_size=5))
def test_a_logarithmic_axis_holds_all_values(values: list[float]) -> None:
    axis = logarithmic(values, str)
    assert all(axis.low * 0.999 <= value <= axis.high * 1.001 for value in values)
    assert all(axis.low * 0.999 <= place <= axis.high * 1.001 for place, _ in axis.ticks)
    assert 0 == axis.position(axis.low) < axis.position(axis.high) == 1


def test_percentile_axis_has_a_logarithmic_scale() -> None:
    axis = nines(1000.0)
    assert [said for _, said in axis.ticks] == ["p0", "p50", "p90", "p99", "p99.9"]
    assert axis.position(10) == pytest.approx(1 / 3)


@given(st.lists(st.tuples(FINITE, st.none() | FINITE), max_size=30))
def test_a_line_never_leaves_the_chart(points: list[tuple[float, float | None]]) -> None:
    axis = Axis(0.0, 10.0, [(0.0, "0"), (10.0, "10")])
    drawn = line_chart("t", [Line("l", points, filled=True)], axis, axis)
    for x, y in re.findall(r"[ML](-?[\d.]+),(-?[\d.]+)", drawn):
        assert 0 <= float(x) <= 720 and 0 <= float(y) <= 230
    assert "e+" not in drawn


def test_chart_breaks_lines_at_gaps_and_draws_isolated_points_as_dots() -> None:
    axis = linear([10.0], str)
    drawn = line_chart("t", [Line("l", [(0, 1), (1, 2), (2, None), (3, 1), (4, None)])], axis, axis)
    narrow = drawn.split("</svg>")[0]
    assert narrow.count("<path") == 1 and narrow.count("<circle") == 1


def test_bar_labels_are_escaped_and_widths_are_clamped() -> None:
    drawn = bars("t", [Bar('<b>"', 5.0, "5 & 6"), Bar("b", -1.0, "")], most=2.0)
    assert "&lt;b&gt;&quot;" in drawn and "5 &amp; 6" in drawn
    assert re.findall(r'width="([\d.]+)"', drawn) == ["100", "100.00", "100", "0.00"]


def test_control_characters_are_made_visible() -> None:
    assert text("a\x07b\u202e") == "a�b�"
