"""A report as one HTML file: verdict first, then charts, then tables, then how to repeat it.

What lives here: which figures are shown and how. What must not: figures that are not in the report (analysis,
timeline), how charts are drawn (html_charts), how the page looks (html_page), files.
"""

from collections.abc import Callable, Sequence
from itertools import pairwise
from math import log10
from statistics import median
from typing import Final

from loadgen.histogram import Histogram
from loadgen.measured import NodeSample, NodeUse
from loadgen.reports import html_page
from loadgen.reports.analysis import Summary, response_times, summarise
from loadgen.reports.comparing import Comparison, cells, conclusion
from loadgen.reports.html_charts import Band, Bar, Line, Point, bars, line_chart, style, text
from loadgen.reports.html_page import facts, figure, html_table, pair, repeat, section, tiles
from loadgen.reports.report import Report
from loadgen.reports.text import (
    died_text,
    headline,
    latency_rows,
    node_notes,
    own_use,
    rate_text,
    rates_rows,
    shortened,
    url_rows,
    use_cells,
    verdict,
)
from loadgen.timeline import Slice, coarser, timeline

_SLICES_MAX: Final = 120
_HOT_MAX: Final = 3
_STEPS: Final = 100
#: Samples so many times as far apart as usual: nobody looked, or nobody was there.
_FAR: Final = 3
_OVER_TIME: Final = (50.0, 90.0, 99.0, 100.0)
#: The labels of the percentile spectrum, by the logarithm of 1/(1 − p).
_NINES: Final = {log10(2): "p50", 1: "p90", 2: "p99", 3: "p99.9", 4: "p99.99", 5: "p99.999"}


def to_html(report: Report, figures: str = "") -> str:
    """Return the whole file. `figures` is HTML to show before the report's own charts."""
    summary = report.summary or summarise(report)
    end_s = summary.together.elapsed_s
    slices, marks = slices_of(report), troubles(summary)
    kinds = sorted({kind for client in report.clients for kind in client.tallies})
    parts = [
        html_page.head(
            f"dws-loadgen · {report.started}", title(summary), headline(report).split("\n")[0] + "."
        ),
        html_page.verdict_list(verdict(report, summary)),
        tiles(_tiles(report, summary)),
        figures,
        _throughput(slices, end_s, marks),
        _times_over_time(slices, marks),
        spectrum([(kind, response_times(report.clients, kind)) for kind in kinds]),
        _shares(summary),
        _urls_table(summary),
        _failures(summary),
        _nodes(report, summary),
        _latency_table(report, summary),
        _clients_table(report, summary),
        _book(report),
        _repeat(report),
    ]
    return html_page.page(title(summary), "".join(parts))


def slices_of(report: Report) -> list[Slice]:
    """The run over time, in as many slices as a chart shows. A sliver at its end would be noise."""
    end_s = max((client.elapsed_s for client in report.clients), default=0.0)
    slices = coarser(timeline(report.clients), _SLICES_MAX)
    return [one for one in slices if length_s(one, end_s) > one.width_s / 4] or slices[:1]


def length_s(one: Slice, end_s: float) -> float:
    """How long a slice really was: the last may be cut short by the run's end."""
    return min(one.width_s, max(end_s - one.at_s, 0.0))


def title(summary: Summary) -> str:
    """The run in one line."""
    together = summary.together
    total = together.requests + together.failed
    if not total:
        return "No request was made"
    failed = "none failed" if not together.failed else f"{together.failed:,} of {total:,} failed"
    if together.pages:
        return f"{together.pages_per_s:,.0f} pages per second, {failed}"
    return f"{rate_text(together.requests_per_s)} requests per second, {failed}"


def _tiles(report: Report, summary: Summary) -> list[tuple[str, str, str, bool]]:
    together, available = summary.together, summary.availability
    rows = [
        ("throughput", rate_text(together.requests_per_s), "requests/s", False),
        *(
            [("pages", f"{together.pages_per_s:,.0f}", "pages/s", False)]
            if report.target == "cluster"
            else []
        ),
        ("data", f"{together.bytes_per_s / 1e6:,.1f}", "MB/s", False),
    ]
    for one in summary.latencies[:2]:
        kind = f" {one.kind}" if len(summary.latencies) > 1 else ""
        rows.append((f"median{kind}", *_time(one.percentiles["p50"]), False))
        rows.append((f"p99{kind}", *_time(one.percentiles["p99"]), False))
    share = available.share if available else None
    rows.append(
        ("availability", "–" if share is None else f"{share:.3%}".replace("100.000%", "100%"), "", share != 1)
    )
    if available and available.outages:
        rows.append(("downtime", f"{available.without_service_s:.1f}", "s", True))
    if summary.drops and summary.drops.dropped:
        rows.append(("dropped", f"{summary.drops.dropped:,}", "requests", True))
        rows.append(("retried", f"{summary.drops.retried:,}", "requests", False))
    if summary.fairness is not None:
        rows.append(("balance, Jain's index", f"{summary.fairness:.3f}", "", False))
    if summary.speed_up is not None:
        rows.append(("speed-up", f"{summary.speed_up:.2f}", "×", False))
    rows.append(("time measured", f"{together.elapsed_s:,.1f}", "s", False))
    return rows


def _time(time_s: float) -> tuple[str, str]:
    return (f"{time_s:,.2f}", "s") if time_s >= 1 else (f"{time_s * 1000:,.2f}", "ms")


# -- charts ------------------------------------------------------------------------------------


def troubles(summary: Summary) -> list[Band]:
    """Outages and deaths, as marks on what runs over time."""
    outages = summary.availability.outages if summary.availability else []
    found = [Band(one.at_s, one.at_s + one.for_s, f"{one.for_s:.1f} s of downtime", "out") for one in outages]
    for node in summary.nodes:
        if (at_s := node.died_at_s) is not None:
            name = f"{shortened(node.name, 16)} died at {at_s:.1f} s"
            found.append(Band(at_s, at_s, died_text(node), "death", name))
    return found


def _throughput(slices: Sequence[Slice], end_s: float, marks: Sequence[Band]) -> str:
    if not slices:
        return ""
    spans = [(one, length_s(one, end_s)) for one in slices]
    done = Line(
        "requests per second", [_rate(one, span_s, one.requests) for one, span_s in spans], "s1", True
    )
    lines = [done]
    if any(one.failed for one in slices):
        failed = [_rate(one, span_s, one.failed) for one, span_s in spans]
        lines.append(Line("failures per second", failed, "fail"))
    told = [Band(one.at_s, one.at_s + span_s, _slice_said(one, span_s)) for one, span_s in spans]
    chart = line_chart("Requests per second over time", lines, [*told, *marks])
    caption = (
        f"Requests per second, in intervals of {slices[0].width_s:g} s. Time is in seconds from the start."
    )
    return figure("Throughput over time", caption, chart)


def _rate(one: Slice, span_s: float, count: int) -> tuple[float, float | None]:
    return one.at_s + span_s / 2, count / span_s if span_s > 0 else None


def _slice_said(one: Slice, span_s: float) -> str:
    span_s = span_s or 1.0
    said = f"{one.at_s:.1f} s: {one.requests / span_s:,.0f} requests/s, "
    if one.pages:
        said += f"{one.pages / span_s:,.0f} pages/s, "
    return f"{said}{one.bytes / span_s / 1e6:,.1f} MB/s, {one.failed:,} failed"


def _times_over_time(slices: Sequence[Slice], marks: Sequence[Band]) -> str:
    if not any(one.requests for one in slices):
        return ""
    names = {50.0: "median", 90.0: "p90", 99.0: "p99", 100.0: "max"}
    lines = [
        Line(
            names[percent],
            [(one.at_s + one.width_s / 2, _in_ms(one.percentile(percent))) for one in slices],
            style(number),
        )
        for number, percent in enumerate(_OVER_TIME)
    ]
    told = [Band(one.at_s, one.at_s + one.width_s, _times_said(one)) for one in slices if one.requests]
    chart = line_chart("Response time over time", lines, [*told, *marks], logarithmic=True)
    caption = "Milliseconds, on a logarithmic scale, for the requests that finished in each interval."
    return figure("Response time over time", caption, chart)


def _times_said(one: Slice) -> str:
    times = ", ".join(
        f"p{percent:g} {_in_ms(one.percentile(percent)) or 0:,.2f} ms" for percent in _OVER_TIME
    )
    return f"{one.at_s:.1f} s: {times}".replace("p100", "max")


def spectrum(named_times: Sequence[tuple[str, Histogram]]) -> str:
    """Return a figure of the response times by percentile, with a line for each histogram."""
    lines = [
        Line(name, _percentile_points(times), style(number))
        for number, (name, times) in enumerate(named_times)
        if times.count
    ]
    if not lines:
        return ""
    last = max(line.points[-1][0] for line in lines)
    labels = {x: label for x, label in _NINES.items() if x <= last}
    chart = line_chart("Response time by percentile", lines, x_labels=labels, logarithmic=True)
    caption = "Milliseconds, on a logarithmic scale. The slowest, rarest requests are on the right."
    return figure("Percentile spectrum", caption, chart)


def _percentile_points(times: Histogram) -> list[Point]:
    """From the fastest on, in even steps of the logarithm of 1/(1 − p), as far as there are requests."""
    last = log10(max(10, times.count))
    steps = [last * step / _STEPS for step in range(_STEPS + 1)]
    return [(x, times.percentile(100 * (1 - 10**-x)) * 1000) for x in steps]


def _shares(summary: Summary) -> str:
    if summary.spread is None:
        return ""
    rows = [
        Bar(one.server, one.share, f"{one.share:.1%} · {one.pages:,}", style(0)) for one in summary.servers
    ]
    jain = "" if summary.fairness is None else f", Jain’s fairness index {summary.fairness:.4f}"
    caption = (
        f"Share of all pages served. The busiest server served {summary.spread:.3f} times the mean{jain}."
    )
    return figure("Share per server", caption, bars("Share per server", rows))


def _failures(summary: Summary) -> str:
    if not summary.failures:
        return ""
    parts = []
    most = float(max(one.count for one in summary.failures))
    for one in summary.failures:
        parts.append(bars(one.label, [Bar(one.label, float(one.count), f"{one.count:,}", "fail")], most))
        parts.append(f'<p class="quote">first failure, after {one.at_s:.2f} s: {text(one.first)}</p>')
    return figure("Failures by kind", "", "".join(parts))


# -- nodes ---------------------------------------------------------------------------------------


def _nodes(report: Report, summary: Summary) -> str:
    if not summary.nodes:
        return ""
    rows: list[tuple[str, ...]] = [
        ("node", "role", "", "CPU", "RSS MB", "read MB/s", "written MB/s", "sent MB/s", "received MB/s")
    ]
    for node in summary.nodes:
        rows.append((node.name, node.role, "idle", *use_cells(node.idle)))
        rows.append(("", "", "loaded", *use_cells(node.loaded)))
    notes = "".join(f'<p class="sub">{text(note)}</p>' for note in node_notes(summary.nodes))
    charts = [_node_chart(report.nodes, *which) for which in _NODE_CHARTS]
    table = section(
        "Node resource usage",
        html_table(rows, left=(0, 1, 2)) + notes,
        "Measured while idle and under load. 100% CPU is one core.",
    )
    return (pair(*charts) if all(charts) else "") + table


def _node_chart(
    nodes: Sequence[NodeUse], name: str, caption: str, which: Callable[[NodeUse], list[Point]]
) -> str:
    shown = [(node, which(node)) for node in nodes]
    lines = [Line(node.name, points, style(at)) for at, (node, points) in enumerate(shown) if points]
    if not lines:
        return ""
    return figure(name, caption, line_chart(name, lines))


def _cpu_points(node: NodeUse) -> list[Point]:
    """Between samples. Where these are hardly apart the share would be noise."""
    points: list[Point] = []
    for samples in (node.idle, node.loaded):
        for one, two, usual_s in _steps(samples):
            took_s, at_s = two.at_s - one.at_s, (one.at_s + two.at_s) / 2
            if took_s > _FAR * usual_s:
                points.append((at_s, None))
            elif took_s > usual_s / 2:
                points.append((at_s, 100 * max(0.0, two.cpu_s - one.cpu_s) / took_s))
        points.append((samples[-1].at_s if samples else 0.0, None))
    return points if any(value is not None for _, value in points) else []


def _memory_points(node: NodeUse) -> list[Point]:
    points: list[Point] = []
    for samples in (node.idle, node.loaded):
        points += [(one.at_s, one.rss_bytes / 1e6) for one in samples[:1]]
        for one, two, usual_s in _steps(samples):
            if two.at_s - one.at_s > _FAR * usual_s:
                points.append((one.at_s, None))
            points.append((two.at_s, two.rss_bytes / 1e6))
    return points


def _steps(samples: Sequence[NodeSample]) -> list[tuple[NodeSample, NodeSample, float]]:
    """(a sample, the next one, how far apart two samples usually are)."""
    pairs = list(pairwise(samples))
    usual_s = median(two.at_s - one.at_s for one, two in pairs) if pairs else 0.0
    return [(one, two, usual_s) for one, two in pairs]


_NODE_CHARTS: Final = (
    ("CPU of each node", "Percent of one core. The nodes are idle before 0 s.", _cpu_points),
    ("Memory of each node", "Resident memory, in MB.", _memory_points),
)


# -- tables ----------------------------------------------------------------------------------------


def _latency_table(report: Report, summary: Summary) -> str:
    if not summary.latencies:
        return ""
    since = (
        "its scheduled start, so a stall affects every request that was due during it"
        if summary.late
        else "its start"
    )
    caption = f"In milliseconds. Each request is timed from {since}."
    return section("Response times", html_table(latency_rows(report, summary)), caption)


def _urls_table(summary: Summary) -> str:
    if not summary.urls:
        return ""
    caption = "Response times are in milliseconds, and cover successful requests."
    return section("Requests per URL", html_table(url_rows(summary.urls), wrap=(0,)), caption)


def _clients_table(report: Report, summary: Summary) -> str:
    whole = (
        f"Total time including startup and shutdown: {summary.turnaround_s:.2f} s."
        if summary.turnaround_s
        else ""
    )
    said = " ".join(filter(None, (whole, own_use(report, summary))))
    return section("Client processes", html_table(rates_rows(report, summary)), said)


def _book(report: Report) -> str:
    if not report.book:
        return ""
    rows = [("server", "period so far", "visits", "MB", "most requested")]
    for one in report.book:
        hot = ", ".join(f"{shortened(name, 40)} {visits:,}×" for name, visits, _ in one.hot[:_HOT_MAX])
        rows.append(
            (one.server, f"{one.period_age_s:.1f} s", f"{one.visits:,}", f"{one.bytes / 1e6:,.1f}", hot)
        )
    return section(
        "Server statistics",
        html_table(rows, left=(0, 4), wrap=(4,)),
        "Counted by each server in its current statistics period.",
    )


def _repeat(report: Report) -> str:
    machine = report.machine
    rows = [("generated by", report.made_by), ("started", report.started), ("seed", str(report.plan.seed))]
    if machine:
        rows += [
            ("machine", f"{machine.cores} cores, {machine.memory_bytes / 2**30:.1f} GiB, {machine.platform}"),
            ("Python", machine.python),
            ("ZeroMQ", f"libzmq {machine.libzmq}, pyzmq {machine.pyzmq}"),
            ("CPU usage", f"{report.machine_cpu_share:.0%} of the machine, all processes included"),
            ("load average", f"{machine.load_average:.2f} before the run"),
        ]
    rows += [("merged from", one) for one in report.merged]
    return repeat(rows, report.command)


def _in_ms(time_s: float | None) -> float | None:
    return None if time_s is None else time_s * 1000


def comparison_html(comparison: Comparison, first: Report, second: Report) -> str:
    """Two runs side by side as one file: what changed, then both in the same charts."""
    names, reports = comparison.names, (first, second)
    heading = conclusion(comparison).rstrip(".")
    marks = [("warn", caveat) for caveat in comparison.caveats] or [
        ("ok", "Both runs used the same load and machine, and neither was limited by the generator.")
    ]
    loads = [(name, headline(report).split("\n")[0]) for name, report in zip(names, reports, strict=True)]
    parts = [
        html_page.head("dws-loadgen · comparison", heading, f"{first.started} and {second.started}"),
        html_page.verdict_list(marks),
        section("Results", html_table(cells(comparison), left=(0, 4))),
        _over_time("Requests per second over time", names, reports),
        spectrum([(name, response_times(it.clients)) for name, it in zip(names, reports, strict=True)]),
        section("Load settings", facts(loads)),
    ]
    return html_page.page(heading, "".join(parts))


def _over_time(heading: str, names: tuple[str, str], reports: tuple[Report, Report]) -> str:
    lines = [
        Line(name, _rates(report), style(number))
        for number, (name, report) in enumerate(zip(names, reports, strict=True))
    ]
    if not all(line.points for line in lines):
        return ""
    return figure("Throughput over time", "Requests per second.", line_chart(heading, lines))


def _rates(report: Report) -> list[Point]:
    end_s = summarise(report).together.elapsed_s
    spans = [(one, length_s(one, end_s)) for one in slices_of(report)]
    return [(one.at_s + took_s / 2, one.requests / took_s) for one, took_s in spans if took_s > 0]
