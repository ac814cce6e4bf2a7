"""The same load on growing clusters: speed-up, efficiency, and how far they can be believed.

What lives here: the steps of a scaling run, what is concluded from them, as JSON, text and HTML. What must
not: running clusters (scale), files.
"""

from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec import Struct

from dws.primitives.plurals import counted
from loadgen.plan import Plan
from loadgen.reports import html_page
from loadgen.reports.analysis import summarise
from loadgen.reports.html_charts import Bar, Line, bars, line_chart
from loadgen.reports.html_page import figure, html_table, repeat, section
from loadgen.reports.report import Report
from loadgen.reports.text import Mark, table, verdict_text

SCALING_SCHEMA: Final = 1


class Step(Struct):
    """One cluster, and what the load made of it. `speed_up` and `efficiency` are against the first step."""

    webservers: int
    copies: int
    requests_per_s: float
    pages_per_s: float
    bytes_per_s: float
    failed: int
    p50_s: float
    p99_s: float
    generator_cpu: float
    """In cores; and so is the nodes', None where nobody looked."""
    nodes_cpu: float | None
    limited_by: str
    speed_up: float = 1.0
    efficiency: float = 1.0


class Scaling(Struct):
    started: str
    made_by: str
    plan: Plan
    pages: int
    page_bytes: int
    cores: int
    """Of the one machine that all of it ran on."""
    steps: list[Step]
    command: list[str] = []
    interrupted: bool = False
    """Before the last cluster was measured."""
    schema: int = SCALING_SCHEMA


def step_of(webservers: int, copies: int, report: Report) -> Step:
    summary = summarise(report)
    together, latencies = summary.together, summary.latencies
    percentiles = latencies[0].percentiles if latencies else {}
    used = [node.loaded.cpu_share for node in summary.nodes if node.loaded]
    return Step(
        webservers, copies, together.requests_per_s, together.pages_per_s, together.bytes_per_s,
        together.failed, percentiles.get("p50", 0.0), percentiles.get("p99", 0.0), together.cpu_share,
        sum(used) if used else None, summary.limit.by if summary.limit else "",
    )  # fmt: skip


def compared(steps: Sequence[Step]) -> list[Step]:
    """Each against the first: how many times as fast, and that over how many times as many servers."""
    if not steps or not steps[0].pages_per_s:
        return list(steps)
    first = steps[0]
    factors = [step.pages_per_s / first.pages_per_s for step in steps]
    return [
        msgspec.structs.replace(
            step, speed_up=factor, efficiency=factor * first.webservers / step.webservers
        )
        for step, factor in zip(steps, factors, strict=True)
    ]  # fmt: skip


def to_json(scaling: Scaling) -> bytes:
    return msgspec.json.format(msgspec.json.encode(scaling), indent=2) + b"\n"


# -- words ------------------------------------------------------------------------------------


def verdict(scaling: Scaling) -> list[Mark]:
    """What can be concluded: first what came out, then on how many cores."""
    steps, cores = scaling.steps, scaling.cores
    marks: list[Mark] = []
    if scaling.interrupted:
        done = counted(len(steps), "cluster")
        marks.append(("warn", f"Interrupted: only {done} measured."))
    if not steps:
        return marks
    failed = sum(step.failed for step in steps)
    if failed:
        marks.append(("bad", f"{failed:,} requests failed."))
    if len(steps) > 1:
        first, last = steps[0], steps[-1]
        marks.append(
            ("note", f"Throughput with {last.webservers} web servers is {last.speed_up:.2f} times that with "
             f"{first.webservers}: an efficiency of {last.efficiency:.0%}.")
        )  # fmt: skip
    most = max((step.webservers for step in steps), default=0)
    processes = most + 1 + scaling.plan.clients
    if processes > cores:
        marks.append(
            ("warn", f"Up to {processes} processes (the web servers, the balancer and "
             f"{scaling.plan.clients} for the generator) shared {counted(cores, 'core')}. Once all cores are "
             "busy, more servers cannot add throughput. This run shows their overhead, not how the cluster "
             "scales on dedicated machines.")
        )  # fmt: skip
    else:
        found = counted(cores, "core")
        marks.append(("ok", f"There were {found}, at least one for each of the {processes} processes."))
    limited = [step.webservers for step in steps if step.limited_by in ("generator", "threads")]
    if limited:
        marks.append(
            ("warn", f"With {_list(limited)} web servers, the bottleneck was the generator, not the cluster.")
        )
    return marks


def _list(numbers: Sequence[int]) -> str:
    said = [str(number) for number in numbers]
    return said[0] if len(said) == 1 else f"{', '.join(said[:-1])} and {said[-1]}"


def rows_of(scaling: Scaling) -> list[tuple[str, ...]]:
    rows: list[tuple[str, ...]] = [
        ("servers", "copies", "requests/s", "pages/s", "MB/s", "p50 ms", "p99 ms", "failed", "speed-up",
         "efficiency", "client CPU", "node CPU"),
    ]  # fmt: skip
    rows += [
        (
            f"{one.webservers}", f"{one.copies}", f"{one.requests_per_s:,.0f}", f"{one.pages_per_s:,.0f}",
            f"{one.bytes_per_s / 1e6:,.1f}", f"{one.p50_s * 1000:,.2f}", f"{one.p99_s * 1000:,.2f}",
            f"{one.failed:,}", f"{one.speed_up:.2f}", f"{one.efficiency:.0%}", f"{one.generator_cpu:.2f}",
            "–" if one.nodes_cpu is None else f"{one.nodes_cpu:.2f}",
        )
        for one in scaling.steps
    ]  # fmt: skip
    return rows


def headline(scaling: Scaling) -> str:
    plan = scaling.plan
    return (
        f"{plan.clients} × {plan.threads} threads, {plan.files} pages per request, {plan.choice} choice of "
        f"{scaling.pages:,} pages of {scaling.page_bytes:,} bytes, seed {plan.seed}"
    )


def to_text(scaling: Scaling) -> str:
    parts = [headline(scaling), table(rows_of(scaling)), verdict_text(verdict(scaling))]
    return "\n\n".join(parts)


# -- HTML -------------------------------------------------------------------------------------


def to_html(scaling: Scaling) -> str:
    """The whole file."""
    steps = scaling.steps
    title = f"{counted(len(steps), 'cluster')}, the same load"
    if len(steps) > 1:
        last, first = steps[-1], steps[0]
        title = f"{first.webservers} → {last.webservers} web servers: {last.speed_up:.2f} times as fast"
    speeds = [
        Bar(counted(one.webservers, "server"), one.pages_per_s,
            f"{one.pages_per_s:,.0f} · ×{one.speed_up:.2f}")
        for one in steps
    ]  # fmt: skip
    parts = [
        html_page.head(f"dws-loadgen · {scaling.started}", title, headline(scaling) + "."),
        html_page.verdict_list(verdict(scaling)),
        figure(
            "Pages per second",
            "With the speed-up relative to the first cluster.",
            bars("Pages per second", speeds),
        ),
        _chart(steps) if len(steps) > 1 else "",
        section(
            "Results", html_table(rows_of(scaling)), "CPU usage of all clients and all nodes is in cores."
        ),
        repeat(
            [("generated by", scaling.made_by), ("started", scaling.started), ("cores", f"{scaling.cores}")],
            scaling.command,
        ),
    ]
    return html_page.page(title, "".join(parts))


def _chart(steps: Sequence[Step]) -> str:
    first = steps[0].webservers
    lines = [
        Line("measured", [(float(one.webservers), one.speed_up) for one in steps], "s1"),
        Line("linear", [(float(one.webservers), one.webservers / first) for one in steps], "s3"),
    ]
    labels = {float(one.webservers): f"{one.webservers}" for one in steps}
    caption = "Relative to the first cluster, by number of web servers. Linear is the ideal."
    return figure("Speed-up", caption, line_chart("Speed-up by web servers", lines, x_labels=labels))
