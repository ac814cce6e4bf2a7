"""`dws-loadgen scale`: clusters of more and more web servers on this machine, each under the same load."""

import shlex
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

import dws
from dws.errors import DwsError
from dws.primitives.grouping import grouped
from dws.primitives.plurals import counted
from dws.protocol.config import Config
from dws.protocol.limits import BATCH_MAX_BYTES
from dws.supervisor.options import ClusterOptions
from dws.supervisor.supervisor import Supervisor
from loadgen import runner
from loadgen.cli_reports import HTML_OPTION, JSON_OPTION, OutputError, writable, write, write_json
from loadgen.clients import RunError
from loadgen.connecting import connect, own_cluster
from loadgen.plan import Plan, PlanError, file_of, filling, in_order_of_popularity, made_up
from loadgen.reports.report import Report
from loadgen.reports.scaling import Scaling, compared, step_of, to_html, to_json, to_text
from loadgen.resources import machine
from loadgen.sizes import parse_size
from patterns.zeromq import interrupts

WEBSERVERS_MAX: Final = 64
#: Of a cluster that has so many servers.
COPIES: Final = 2
_BATCH_PAGES: Final = 50

Say = Callable[[str], None]


def parse_webservers(text: str) -> list[int]:
    """`1,2,4,8`: rising numbers of web servers."""
    try:
        found = [int(part) for part in text.split(",")]
    except ValueError:
        raise PlanError(f"--webservers must be a list such as 1,2,4,8, got {text!r}") from None
    if found != sorted(set(found)) or not 1 <= found[0] <= found[-1] <= WEBSERVERS_MAX:
        raise PlanError(f"--webservers must be increasing numbers from 1 to {WEBSERVERS_MAX}, got {text!r}")
    return found


def scale(webservers: Sequence[int], plan: Plan, pages: int, page_bytes: int, say: Say) -> Scaling:
    """Run the plan on a cluster of each size. Ctrl-C ends it with those that were measured."""
    check_pages(plan, pages, page_bytes)
    made_by, started = f"dws-loadgen {dws.__version__}", datetime.now(UTC).isoformat(timespec="seconds")
    found = Scaling(started, made_by, plan, pages, page_bytes, machine().cores, [])
    try:
        with interrupts.noted():
            for count in webservers:
                _add_step(found, count, say)
    except KeyboardInterrupt:
        found.interrupted = True
    return found


def _add_step(found: Scaling, count: int, say: Say) -> None:
    copies = min(COPIES, count)
    say(f"{counted(count, 'web server')}, {counted(copies, 'copy')} …")
    report = _one(count, copies, found.plan, found.pages, found.page_bytes)
    if report.interrupted:
        raise KeyboardInterrupt
    found.steps = compared([*found.steps, step_of(count, copies, report)])
    last = found.steps[-1]
    say(f"  {last.pages_per_s:,.0f} pages per second, {last.speed_up:.2f} times the first cluster")


def check_pages(plan: Plan, pages: int, page_bytes: int) -> None:
    """PlanError where the plan cannot be made with so many pages of this size."""
    if file_of(plan.choice):
        raise PlanError(
            f"choice must be uniform or zipf:S because the pages are generated, got {plan.choice!r}"
        )
    if pages < plan.files:
        raise PlanError(
            f"each request needs {plan.files} pages, but there would be only {pages:,} to choose from"
        )
    if not 0 <= page_bytes <= BATCH_MAX_BYTES // _BATCH_PAGES:
        raise PlanError(
            f"page size must be at most {BATCH_MAX_BYTES // _BATCH_PAGES:,} bytes, got {page_bytes:,}"
        )


def _one(webservers: int, copies: int, plan: Plan, pages: int, page_bytes: int) -> Report:
    with own_cluster(None), interrupts.scratch("dws-scale-") as directory:
        options = ClusterOptions(
            data=directory / "cluster", webservers=webservers, port=0, config=Config(copies=copies)
        )
        with Supervisor(options) as cluster:
            names = _store(cluster.endpoint, plan, pages, page_bytes)
            servers = [node.name for node in cluster.nodes if node.name.startswith("web-")]
            return runner.run(plan, runner.Site(servers, names), cluster.endpoint)


def _store(endpoint: str, plan: Plan, pages: int, page_bytes: int) -> list[str]:
    """Made-up pages, the same for each cluster; the most popular first."""
    base = filling(Plan(seed=plan.seed, size_bytes=page_bytes))
    names = [f"/page/{number}" for number in range(pages)]
    with connect(endpoint) as client:
        for batch in grouped(range(pages), _BATCH_PAGES):
            interrupts.check()
            client.put({names[number]: made_up(number, page_bytes, base) for number in batch})
    return in_order_of_popularity(names, plan.seed)


@click.command("scale")
@click.option(
    "--webservers", default="1,2,4,8", show_default=True, help="Cluster sizes to test, in web servers."
)
@click.option(
    "--pages", type=int, default=2000, show_default=True, help="Number of pages to generate and read."
)
@click.option("--size", default="4KiB", show_default=True, help="Size of each page.")
@click.option(
    "--duration",
    "duration_s",
    type=float,
    default=10.0,
    show_default=True,
    metavar="SECONDS",
    help="Duration of the load test on each cluster.",
)
@click.option(
    "--warmup",
    "warmup_s",
    type=float,
    default=2.0,
    show_default=True,
    metavar="SECONDS",
    help="Run the same load for this long before measuring starts.",
)
@click.option("--clients", type=int, default=2, show_default=True, help="Number of client processes.")
@click.option("--threads", type=int, default=4, show_default=True, help="Threads per client.")
@click.option("--files", type=int, default=10, show_default=True, help="Pages per request.")
@click.option("--choice", default="uniform", show_default=True, metavar="uniform|zipf:S")
@click.option("--seed", type=int, default=1, show_default=True)
@JSON_OPTION
@HTML_OPTION
def scale_clusters(
    webservers: str, pages: int, size: str, json_path: Path | None, html_path: Path | None, **flags: Any
) -> int:  # fmt: skip
    """Measure how throughput scales with more web servers.

    Runs the same load on clusters of increasing size, and reports speed-up and efficiency.
    Each cluster runs on this machine, on free ports, in a temporary directory. A cluster
    of one server keeps one copy of each page; larger clusters keep two. The report shows
    the number of CPU cores, because more servers cannot help once all cores are busy.

    \b
    scale --webservers 1,2,4 --duration 5 --html scale.html
    """
    writable(json_path, html_path)
    plan = Plan(**flags, count=None)
    counts = parse_webservers(webservers)
    try:
        found = scale(counts, plan, pages, parse_size(size), partial(click.echo, err=True))
    except (RunError, DwsError) as error:
        raise OutputError(str(error)) from error
    found.command = list(click.get_current_context().obj or [])
    to_stdout = str(json_path) == "-"
    click.echo(to_text(found), err=to_stdout)
    click.echo(f"\nTo reproduce: {shlex.join(found.command)}", err=to_stdout)
    if json_path:
        write_json(json_path, to_json(found))
    if html_path:
        write(html_path, to_html(found).encode())
    if found.interrupted:
        return 130
    return 1 if any(step.failed for step in found.steps) else 0
