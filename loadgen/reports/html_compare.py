"""Two runs side by side as one HTML file: what changed, then both in the same charts.

What lives here: which figures are shown and how. What must not: what changed (comparing), how charts are
drawn (html_charts), files.
"""

from loadgen.reports import html_page
from loadgen.reports.analysis import response_times, summarise
from loadgen.reports.comparing import Comparison, cells, conclusion
from loadgen.reports.html_charts import Line, Point, line_chart, style
from loadgen.reports.html_page import facts, figure, html_table, section
from loadgen.reports.html_report import length_s, slices_of, spectrum
from loadgen.reports.report import Report
from loadgen.reports.text import headline


def to_html(comparison: Comparison, first: Report, second: Report) -> str:
    """The whole file."""
    names, reports = comparison.names, (first, second)
    title = conclusion(comparison).rstrip(".")
    marks = [("warn", caveat) for caveat in comparison.caveats] or [
        ("ok", "Both runs used the same load and machine, and neither was limited by the generator.")
    ]
    loads = [(name, headline(report).split("\n")[0]) for name, report in zip(names, reports, strict=True)]
    parts = [
        html_page.head("dws-loadgen · comparison", title, f"{first.started} and {second.started}"),
        html_page.verdict_list(marks),
        section("Results", html_table(cells(comparison), left=(0, 4))),
        _over_time("Requests per second over time", names, reports),
        spectrum([(name, response_times(it.clients)) for name, it in zip(names, reports, strict=True)]),
        section("Load settings", facts(loads)),
    ]
    return html_page.page(title, "".join(parts))


def _over_time(title: str, names: tuple[str, str], reports: tuple[Report, Report]) -> str:
    lines = [
        Line(name, [(at_s, rate) for at_s, rate in _rates(report)], style(number))
        for number, (name, report) in enumerate(zip(names, reports, strict=True))
    ]
    if not all(line.points for line in lines):
        return ""
    return figure("Throughput over time", "Requests per second.", line_chart(title, lines))


def _rates(report: Report) -> list[Point]:
    end_s = summarise(report).together.elapsed_s
    spans = [(one, length_s(one, end_s)) for one in slices_of(report)]
    return [(one.at_s + took_s / 2, one.requests / took_s) for one, took_s in spans if took_s > 0]
