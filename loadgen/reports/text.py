"""A report as text, for terminals: at most 100 columns wide.

What lives here: sentences and tables. What must not: figures that are not in the summary, files, output.
"""

from collections.abc import Collection, Sequence
from textwrap import indent, wrap
from typing import Final

from dws.cli import output
from dws.primitives.plurals import counted
from dws.primitives.printable import printable
from loadgen.measured import BookEntry, Drops, Failure
from loadgen.reports.analysis import (
    Availability,
    Hidden,
    NodeFigures,
    Rates,
    Summary,
    UrlFigures,
    Use,
    hidden,
    summarise,
)
from loadgen.reports.doubt import waiters_of
from loadgen.reports.record import Baseline, Check, Limit, Target
from loadgen.reports.report import Report

_BAR_WIDTH: Final = 30
_HOT_WIDTH: Final = 60
_OUTAGES_MAX: Final = 5
_WIDTH: Final = 100
_URL_WIDTH_MIN: Final = 16

Mark = tuple[str, str]
"""(ok, bad, warn or note; a sentence): one line of the verdict."""
SIGNS: Final = {"ok": "✓", "bad": "✗", "warn": "!", "note": "·"}
_LIMIT_KINDS: Final = {"rate": "note", "nothing": "bad"}
_LIMIT_HEADS: Final = {
    "generator": "The generator was the bottleneck, so this run does not show the {target}'s capacity.",
    "threads": "The generator sent some requests late, and the response times include that delay. This run "
    "does not measure the {target}'s maximum throughput.",
    "machine": "This machine's CPU was the bottleneck, so this run does not show the {target}'s capacity on "
    "dedicated machines.",
    "rate": "This run does not show capacity: the {target} may handle more load.",
    "short": "This run was too short to show capacity.",
    "nodes": "This run does not show the capacity of the whole {target}.",
}


def to_text(report: Report) -> str:
    """The analysis, for people."""
    summary = report.summary or summarise(report)
    parts = [
        _wrapped(headline(report), "", 99),
        rates_table(report, summary),
        latency_table(report, summary),
        *([urls_table(summary.urls)] if summary.urls else []),
        failures_text(summary.failures, summary.together.requests),
    ]
    if summary.spread is not None:
        parts.append(shares_table(summary))
    if summary.nodes:
        parts.append(nodes_table(summary.nodes))
    if report.book:
        parts.append(book_table(report.book))
    if summary.skipped:
        parts.append(
            f"{summary.skipped:,} pages were not uploaded because the cluster already had identical content."
        )
    parts.append(verdict_text(verdict(report, summary)))
    return "\n\n".join(parts)


# -- what it was ----------------------------------------------------------------------------


def headline(report: Report) -> str:
    """What load this was."""
    plan = report.plan
    load = "closed loop" if plan.rate is None else f"open loop, {plan.rate:g} requests per second"
    each = f"{counted(plan.clients, 'client')} × {counted(plan.threads, waiters_of(report)[:-1])}"
    if plan.one_client:
        each += " with shared connections"
    if report.target == "cluster":
        parts = [f"{plan.request}, {load}: {each}", f"{counted(plan.files, 'page')} per request"]
        if plan.request != "upload":
            parts.append(f"{plan.choice} choice of {report.pages:,} pages")
        if report.http:
            parts.append(f"over HTTP from {report.http}")
    else:
        parts = [f"{report.http or report.scenario}, {load}: {each}"]
    if plan.stages:
        parts.append(f"stages {','.join(map(str, plan.stages))}")
    if plan.think_s:
        parts.append(f"think time {' to '.join(f'{one:g}' for one in sorted(set(plan.think_s)))} s")
    if report.target == "cluster" or plan.is_open or plan.think_s:
        parts.append(f"seed {plan.seed}")
    if report.warmup_s:
        parts.append(f"after {report.warmup_s:g} s of warm-up")
    interrupted = "\nInterrupted: the results cover only part of the run." if report.interrupted else ""
    return ", ".join(parts) + interrupted


# -- the verdict ------------------------------------------------------------------------------


def verdict(report: Report, summary: Summary) -> list[Mark]:
    """What is to be concluded, the most important first."""
    whole = passed(report.checks)
    marks: list[Mark] = [whole] if whole else []
    marks += [
        ("ok" if one.passed else "bad" if one.must else "note", check_text(one)) for one in report.checks
    ]
    if report.interrupted and not summary.together.requests + summary.together.failed:
        return [*marks, ("note", "Interrupted before a request was made: nothing was measured.")]
    if report.interrupted:
        marks.append(("note", "Interrupted: the results cover only part of the run."))
    if summary.availability:
        marks += _availability(summary.availability, summary)
    if summary.drops and summary.drops.dropped:
        marks.append(("warn", _drops_text(summary.drops)))
    marks += [("bad", died_text(node)) for node in summary.nodes if node.died_at_s is not None]
    if report.baseline and summary.speed_up is not None:
        marks += _baseline(report.baseline, summary.speed_up)
    marks += _redirects(report)
    if summary.limit:
        marks += limit_marks(summary.limit, report.target, waiters_of(report))
    found = hidden(report)
    return [*marks, _hidden(found, summary)] if found else marks


def _drops_text(drops: Drops) -> str:
    return (
        f"The server dropped {counted(drops.dropped, 'request')} by closing the connection; the generator "
        f"retried {drops.retried:,}. It retries only idempotent requests, such as GET, and only once."
    )


def _redirects(report: Report) -> list[Mark]:
    count = sum(
        answers
        for client in report.clients
        for status, answers in client.statuses.items()
        if status in ("301", "302", "303", "307", "308")
    )
    said = (
        f"{counted(count, 'redirect')} received but not followed; to test the redirect target, use its URL."
    )
    return [("warn", said)] if count else []


def _hidden(found: Hidden, summary: Summary) -> Mark:
    """What closed load does not show."""
    rate = f"--rate {found.rate:.6g}"
    if not found.p99_s:
        counts = (
            f"a stall delays only the {found.at_once:,} requests in flight, because no new ones are sent "
            "during it"
        )
        return (
            "note",
            f"A closed-loop test under-reports stalls: {counts}. Use {rate} to measure their full effect.",
        )
    p99_s = max(one.percentiles["p99"] for one in summary.latencies)
    stalled = (
        f"{found.at_once:,} requests took {found.stall_s:.2f} s or more, and no others were sent meanwhile"
    )
    shown = f"p99 would be up to {found.p99_s:.2f} s instead of {ms(p99_s)} ms"
    return (
        "warn",
        f"This closed-loop test hides a stall: {stalled}. With {rate}, requests keep arriving during a "
        f"stall: {shown}.",
    )


def _baseline(base: Baseline, speed_up: float) -> list[Mark]:
    its = f"{base.pages_per_s:,.0f} pages" if base.pages_per_s else f"{base.requests_per_s:,.0f} requests"
    marks: list[Mark] = [
        ("note", f"{speed_up:.2f} times as fast as {base.name}, which reached {its} per second.")
    ]
    return marks + [("warn", caveat) for caveat in base.caveats]


def rate_text(per_s: float) -> str:
    """Users who think may ask less than once a second, which is not 0."""
    return f"{per_s:.2g}" if per_s < 10 else f"{per_s:,.0f}"


def check_text(check: Check) -> str:
    if check.said:
        return f"fail if {check.text}: {check.said}"
    return check.text if check.passed or check.must else f"not reached: {check.text}"


def died_text(node: NodeFigures) -> str:
    note = f": {node.note}" if node.note else ""
    return f"{node.name} ({node.role}) died {node.died_at_s or 0:.1f} s after the start{note}."


def limit_marks(limit: Limit, target: Target = "cluster", waiters: str = "threads") -> list[Mark]:
    """Whether the run is a capacity of its target, and why. waiters: what waited for answers."""
    if limit.is_capacity:
        return [("ok", " ".join(limit.because))]
    marks: list[Mark] = [(_LIMIT_KINDS.get(limit.by, "warn"), text) for text in limit.because]
    if limit.by in _LIMIT_HEADS:
        marks.insert(0, (marks[0][0], _LIMIT_HEADS[limit.by].format(target=target, waiters=waiters)))
    return marks


def _availability(found: Availability, summary: Summary) -> list[Mark]:
    if found.share is None:
        return [("bad", "No request was made.")]
    failed, total = summary.together.failed, summary.together.requests + summary.together.failed
    if not failed and not found.outages and not (summary.drops and summary.drops.retried):
        return [("ok", f"All {total:,} requests succeeded.")]
    marks: list[Mark] = [
        ("bad", f"{failed:,} of {total:,} requests failed (availability {found.share:.3%}).")
    ]
    if not failed:
        marks = [("ok", f"All {total:,} requests eventually succeeded.")]
    if found.outages:
        when = ", ".join(f"{one.for_s:.1f} s at {one.at_s:.1f} s" for one in found.outages[:_OUTAGES_MAX])
        more = ", …" if len(found.outages) > _OUTAGES_MAX else ""
        marks.append(("bad", f"Downtime of {found.without_service_s:.1f} s in total: {when}{more}."))
    return marks


def passed(checks: Sequence[Check]) -> Mark | None:
    """What came of all thresholds together, if there were any."""
    if not checks:
        return None
    failed, total = sum(one.failed for one in checks), counted(sum(one.must for one in checks), "check")
    return ("bad", f"Failed: {failed} of {total}.") if failed else ("ok", f"Passed: {total}.")


def verdict_text(marks: Sequence[Mark]) -> str:
    return "\n".join(["Verdict:", *(f"  {SIGNS[kind]} {_wrapped(text)}" for kind, text in marks)])


def _wrapped(text: str, prefix: str = "    ", width: int = 94) -> str:
    """In lines of at most `width`, all but the first indented."""
    wrapped = [wrap(line, width, break_long_words=False, break_on_hyphens=False) for line in text.split("\n")]
    return f"\n{prefix}".join(line for lines in wrapped for line in lines)


# -- tables -----------------------------------------------------------------------------------


def rates_table(report: Report, summary: Summary) -> str:
    lines = [table(rates_rows(report, summary))]
    if summary.turnaround_s:
        lines.append(f"  Total time including startup and shutdown: {summary.turnaround_s:.2f} s.")
    if used := own_use(report, summary):
        lines.append(f"  {used}")
    return "\n".join(lines)


def own_use(report: Report, summary: Summary) -> str:
    """The generator's own share of the CPU, in a sentence; empty where nobody measured the machine's."""
    if not (report.machine and report.machine_cpu_share):
        return ""
    cores, mine = report.machine.cores, summary.together.cpu_share
    others = max(0.0, report.machine_cpu_share * cores - mine)
    said = f"The generator used {mine:.2f} of this machine's {counted(cores, 'core')} ({mine / cores:.0%})"
    return f"{said}; other processes used {others:.2f}."


def rates_rows(report: Report, summary: Summary) -> list[tuple[str, ...]]:
    """Each client process, then all together; a heading first. Pages where there are any."""
    heading = ("", "requests", "pages", "failed", "seconds", "requests/s", "pages/s", "MB/s", "CPU")
    rows = [heading, *map(_rates_row, [*summary.clients, summary.together])]
    if report.target == "cluster" or summary.together.pages:
        return rows
    return [
        tuple(cell for cell, name in zip(row, heading, strict=True) if "pages" not in name) for row in rows
    ]


def _rates_row(rates: Rates) -> tuple[str, ...]:
    return (
        "total" if rates.client is None else f"client {rates.client + 1}",
        f"{rates.requests:,}", f"{rates.pages:,}", f"{rates.failed:,}", f"{rates.elapsed_s:.2f}",
        rate_text(rates.requests_per_s), rate_text(rates.pages_per_s), f"{rates.bytes_per_s / 1e6:,.1f}",
        f"{rates.cpu_share:.0%}",
    )  # fmt: skip


def latency_table(report: Report, summary: Summary) -> str:
    since = "scheduled start" if report.plan.is_open else "start"
    return (
        f"Response time in ms, measured from each request's {since}:\n{table(latency_rows(report, summary))}"
    )


def latency_rows(report: Report, summary: Summary) -> list[tuple[str, ...]]:
    """Each kind of request, then how late sends were, in ms; a heading first."""
    shown = [*summary.latencies, *([summary.late] if summary.late else [])]
    rows = [("", "requests", "mean", *(shown[0].percentiles if shown else ()), "max")]
    for one in shown:
        name = one.kind if report.target == "cluster" else "response time"
        if one is summary.late:
            name = "send delay"
        times = (one.mean_s, *one.percentiles.values(), one.max_s)
        rows.append((name, f"{one.count:,}", *map(ms, times)))
    return rows


def urls_table(urls: Sequence[UrlFigures]) -> str:
    """Return the table of URLs. A long URL continues on further lines, because any part of it may matter."""
    rows = url_rows(urls)
    figures_width = sum(2 + max(map(len, column)) for column in list(zip(*rows, strict=True))[1:])
    url_width = max(_URL_WIDTH_MIN, _WIDTH - 2 - figures_width)
    lines = []
    for url, *figures in rows:
        first, *rest = wrap(printable(url), url_width, subsequent_indent="  ") or [""]
        lines += [[first, *figures], *([part] + [""] * len(figures) for part in rest)]
    return f"Requests per URL, with response times in ms:\n{table(lines)}"


def url_rows(urls: Sequence[UrlFigures]) -> list[tuple[str, ...]]:
    """Return a heading and a row for each URL. Drops and retries get columns only if there were any."""
    has_drops = any(one.drops.dropped for one in urls)
    counts_heading = ("succeeded", "failed", *(("dropped", "retried") if has_drops else ()))
    rows = [("", *counts_heading, "requests/s", "p50", "p95", "p99", "max")]
    for one in urls:
        counts = (one.requests, one.failed, *((one.drops.dropped, one.drops.retried) if has_drops else ()))
        times_s = (one.p50_s, one.p95_s, one.p99_s, one.max_s)
        times = [ms(time_s) if one.requests else "–" for time_s in times_s]
        rows.append((one.url, *(f"{count:,}" for count in counts), rate_text(one.requests_per_s), *times))
    return rows


def failures_text(failures: Sequence[Failure], succeeded: int) -> str:
    if not failures:
        return "Failures: none." if succeeded else "Failures: none; no request was made."
    failed = sum(one.count for one in failures)
    lines = [f"Failures: {failed:,} of {failed + succeeded:,} requests."]
    lines += [
        printable(f"  {one.count:,} × {one.label}; the first after {one.at_s:.2f} s: {one.first}")
        for one in failures
    ]
    return "\n".join(lines)


def shares_table(summary: Summary) -> str:
    most = max(one.share for one in summary.servers)
    rows = [("", "pages", "share", "× mean", "")]
    rows += [
        (one.server, f"{one.pages:,}", f"{one.share:.1%}", f"{one.over_mean:.3f}",
         "█" * round(_BAR_WIDTH * one.share / most))
        for one in summary.servers
    ]  # fmt: skip
    fairness = "" if summary.fairness is None else f"; Jain's fairness index {summary.fairness:.4f}"
    return (
        f"Pages served per web server (busiest: {summary.spread:.3f} times the "
        f"mean{fairness}):\n{table(rows, left={0, 4})}"
    )


def nodes_table(nodes: Sequence[NodeFigures]) -> str:
    rows: list[tuple[str, ...]] = [
        ("", "", "CPU", "RSS MB", "read MB/s", "written MB/s", "sent MB/s", "received MB/s")
    ]
    for node in nodes:
        rows.append((node.name, "idle", *use_cells(node.idle)))
        rows.append(("", "loaded", *use_cells(node.loaded)))
    return "\n".join(["Node resource usage, idle and under load:", table(rows, left=(0, 1)),
                      *(f"  {note}" for note in node_notes(nodes))])  # fmt: skip


def node_notes(nodes: Sequence[NodeFigures]) -> list[str]:
    """What else there is to say of them, a sentence each."""
    return [
        died_text(node) if node.died_at_s is not None else f"{node.name}: {node.note}"
        for node in nodes
        if node.note or node.died_at_s is not None
    ]


def use_cells(use: Use | None) -> tuple[str, ...]:
    """CPU, memory, disk and network, as text; dashes where nobody looked."""
    if use is None:
        return ("–",) * 6
    rates = (use.read_per_s, use.written_per_s, use.sent_per_s, use.received_per_s)
    return (f"{use.cpu_share:.0%}", f"{use.rss_bytes / 1e6:,.0f}", *(f"{rate / 1e6:,.1f}" for rate in rates))


def book_table(book: Sequence[BookEntry]) -> str:
    rows = [("", "seconds", "visits", "MB", "most requested")]
    for one in book:
        hot = ""
        for name, visits, _ in one.hot:
            item = f"{', ' if hot else ''}{shortened(name)} {visits:,}×"
            if len(hot) + len(item) > _HOT_WIDTH:
                break
            hot += item
        size = f"{one.bytes / 1e6:,.1f}"
        rows.append((one.server, f"{one.period_age_s:.1f}", f"{one.visits:,}", size, hot))
    return f"Server statistics for the current period:\n{table(rows, left=(0, 4))}"


def table(rows: Sequence[Sequence[str]], left: Collection[int] = (0,)) -> str:
    """Rows of cells in columns, to the right but for those in `left`; the first row is the heading."""
    headings = [cell if column in left else f">{cell}" for column, cell in enumerate(rows[0])]
    return indent(output.table(headings, rows[1:]), "  ")


def ms(time_s: float) -> str:
    return f"{time_s * 1000:,.2f}"


def shortened(name: str, most: int = 28) -> str:
    """The end of a name says more than its beginning."""
    return name if len(name) <= most else f"…{name[1 - most :]}"
