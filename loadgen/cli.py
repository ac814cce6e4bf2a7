"""`python -m loadgen`: flags in, text out, an exit code.

What lives here: the flags of `run`, their checks, and which error ends with which code. What must not: the
commands that work on reports (cli_reports) or run clusters (scale), anything worth calling from Python
(runner, demo).

0 all requests succeeded, or with --fail-if: no threshold was crossed · 1 some failed, or the load could not
be made · 2 usage, or a plan that is not possible · 4 nobody answered · 99 a threshold was crossed ·
130 interrupted.
"""

import secrets
import sys
from collections.abc import Sequence
from datetime import datetime
from importlib import import_module
from math import ceil
from pathlib import Path
from typing import Any, Final

import click
from click.core import ParameterSource
from msgspec.structs import replace

from dws import __version__
from dws.cli.help_layout import grouped
from dws.cli.local_path import LocalPath
from dws.errors import ConfigError
from dws.protocol.places import parse_place
from loadgen.cli_reports import (
    COMMANDS,
    HTML_OPTION,
    JSON_OPTION,
    OutputError,
    read_report,
    to_file,
    writable,
)
from loadgen.credentials import masked, masked_command, split_credentials
from loadgen.http_access import Access
from loadgen.http_requests import listed_origin, requests_of, whole_url
from loadgen.pacing import parse_stages, parse_think
from loadgen.plan import MIXED_UPLOAD_EVERY, THREADS_MAX, Plan, PlanError, file_of, when
from loadgen.reports.analysis import summarise
from loadgen.reports.comparing import differences, shortcomings
from loadgen.reports.record import Baseline
from loadgen.reports.report import Report, ReportError
from loadgen.reports.text import to_text
from loadgen.reports.thresholds import FIGURES, Threshold, ThresholdError, check, parse
from loadgen.sizes import Count, Number, Seconds, SecondsUpTo, parse_size
from loadgen.text_files import check_local
from loadgen.traces import read_names

DEFAULT_BALANCER = "tcp://127.0.0.1:5600"
CROSSED = 99
_DEFAULTS = Plan()
#: Command → module and name of what is imported only when it is wanted: that takes longer than all that a
#: run, and each of its client processes, needs.
_LATER: Final = {
    "bench": ("loadgen.bench.cli", "bench"),
    "drill": ("loadgen.drill.cli", "drill"),
    "scale": ("loadgen.scale", "scale_clusters"),
}

#: Flags of requests to any server, and those that say where pages come from, by their parameter.
_OF_REQUESTS: Final = {
    "listed": "--requests",
    "method": "--method",
    "headers": "--header",
    "body": "--body",
    "data": "--data",
    "expect": "--expect",
}
_OF_PAGES: Final = {"names": "--names", "directory": "--from", "balancer": "--balancer"}


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line; the exit code. One line on standard error says what went wrong."""
    if arguments is None:
        arguments = sys.argv[1:]
    if list(arguments) == ["worker"]:
        # Not a command for people: the process that `run` starts. It needs neither click nor help.
        from loadgen import worker

        return worker.main()
    shown = masked_command(arguments)
    try:
        command = ["dws-loadgen", *shown]
        return int(cli.main(list(arguments), "dws-loadgen", standalone_mode=False, obj=command) or 0)
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.format_message(), err=True)
        return 2
    except click.ClickException as error:
        text = error.format_message()
        for typed, harmless in zip(arguments, shown, strict=True):
            text = text.replace(typed, harmless)
        return _failed(text, error.exit_code)
    except (click.Abort, KeyboardInterrupt):
        return _failed("interrupted", 130)
    except (PlanError, ReportError, ThresholdError, ConfigError) as error:
        return _failed(str(error), 2)
    except OutputError as error:
        return _failed(str(error), 1)


def _failed(text: str, code: int) -> int:
    click.echo(f"dws-loadgen: error: {masked(text)}", err=True)
    return code


class _Commands(click.Group):
    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted([*self.commands, *_LATER])

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in _LATER:
            return super().get_command(ctx, cmd_name)
        module, name = _LATER[cmd_name]
        command: click.Command = getattr(import_module(module), name)
        return command


@click.group(cls=_Commands, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="dws-loadgen")
def cli() -> None:
    """Load-test a dws cluster or any HTTP server, and report the results."""


@cli.command(
    cls=grouped(
        "--request --clients --count --duration --rate",
        {
            "Target": "--balancer --key --keys --place --max-stale --scenario --endpoint --option",
            "HTTP": "--http --requests --method --header --body --data --expect --insecure --cacert",
            "Load": "--stages --think --warmup --start-at --connections --one-client --idle --timeout",
            "Pages": "--files --choice --seed --names --from --size",
            "Results": "--fail-if --baseline --json --html --record-trace",
        },
    )
)
@click.argument("url", default="")
@click.option(
    "-b",
    "--balancer",
    envvar="DWS_BALANCER",
    default=DEFAULT_BALANCER,
    show_default=True,
    help="The balancer's endpoint. For several balancers, list all of them, separated by commas. Can also "
    "be set with DWS_BALANCER.",
)
@click.option(
    "--key",
    type=LocalPath(exists=True, dir_okay=False, path_type=Path),
    help="File that contains a key, as printed by `dws keys show ROLE`. Alternatively, set DWS_KEY to the "
    "key itself.",
)
@click.option(
    "--keys",
    type=LocalPath(exists=True, dir_okay=False, path_type=Path),
    help="The nodes' key file, for running on one of the cluster's hosts. Can also be set with DWS_KEYS.",
)
@click.option(
    "--http",
    metavar="URL",
    default="",
    help="Send HTTP requests to this URL, exactly as given. If it is a dws gateway, request the cluster's "
    "pages (listed by --balancer) through it instead. --names, --choice and uploads always request "
    "pages, whatever server the URL points to.",
)
@click.option(
    "--requests",
    "listed",
    type=LocalPath(exists=True, dir_okay=False, path_type=Path),
    help="File of requests to send in rotation, one per line: `GET /path?query`, just a path, a full URL, "
    'or a request with a body such as `POST /items {"id": 2}`. The report has figures for each URL.',
)
@click.option(
    "--scenario",
    metavar="FILE[:NAME]",
    default="",
    help="Run a custom scenario: a Python file that defines a Scenario class. Add :NAME if the file "
    "defines several.",
)
@click.option("--endpoint", default="", help="With --scenario: passed to the scenario as work.endpoint.")
@click.option(
    "--option",
    "options",
    multiple=True,
    metavar="NAME=VALUE",
    help="With --scenario: passed to the scenario in work.options.",
)
@click.option("-X", "--method", help="With a URL: the HTTP method.  [default: GET; with --body: POST]")
@click.option(
    "-H",
    "--header",
    "headers",
    multiple=True,
    metavar="'NAME: VALUE'",
    help="With a URL: add a request header.",
)
@click.option("--body", metavar="TEXT|@FILE", help="With a URL: the request body.")
@click.option(
    "--data",
    type=LocalPath(dir_okay=False, path_type=Path),
    help="With a URL: a CSV or JSON Lines file. Each request takes the next row to fill {name} "
    "placeholders in its path, headers and body.",
)
@click.option(
    "--expect",
    multiple=True,
    metavar="CHECK",
    help="With a URL: count a response as failed unless it passes this check: 'status=200', "
    "'status=2xx,404', 'body~OK', 'body!~error'. Can be repeated.  [default: a status below 400]",
)
@click.option("-k", "--insecure", is_flag=True, help="With HTTPS: do not verify the server's certificate.")
@click.option(
    "--cacert",
    type=LocalPath(exists=True, dir_okay=False, path_type=Path),
    help="With HTTPS: trust the CA certificates in this PEM file instead of the system's.",
)
@click.option(
    "--stages",
    metavar="TIME:USERS,…",
    help="Vary the number of users over time: 30s:10,1m:50,30s:0 ramps from 0 to 10 users in 30 s, to 50 "
    "in the next minute, then back to 0. A user is one thread or connection, counted over all "
    "clients.",
)
@click.option(
    "--think",
    metavar="TIME[..TIME]",
    help="Think time: how long each user waits between a response and its next request. 2s is a fixed "
    "time, 1s..3s a random one.",
)
@click.option(
    "--request",
    type=click.Choice(["download", "upload", "mixed"]),
    default=_DEFAULTS.request,
    show_default=True,
    help=f"Type of request. With mixed, one request in {MIXED_UPLOAD_EVERY} is an upload.",
)
@click.option(
    "--count",
    type=Count(),
    help=f"Number of requests per client, shared among its threads.  [default: {_DEFAULTS.count}; with "
    "--duration: unlimited]",
)
@click.option(
    "--duration",
    "duration_s",
    type=Seconds(),
    metavar="SECONDS",
    help="Stop sending requests after this time: 30, 30s or 2m.",
)
@click.option(
    "--warmup",
    "warmup_s",
    type=Seconds(),
    default=_DEFAULTS.warmup_s,
    show_default=True,
    metavar="SECONDS",
    help="Run the same load for this long before measuring starts.",
)
@click.option(
    "--start-at",
    metavar="TIME",
    help="Start measuring at this time, after the warm-up: 12:00:05, 2030-01-31T12:00:05, or +30 for 30 "
    "seconds from now. Use it to run one load test from several hosts: give each host a different "
    "--seed, then `merge` their reports.",
)
@click.option(
    "--threads",
    "--connections",
    "threads",
    type=int,
    default=_DEFAULTS.threads,
    show_default=True,
    help="Threads per client, each with its own connections. When testing a plain HTTP server: "
    "connections per client.",
)
@click.option(
    "--one-client",
    is_flag=True,
    help="Share one dws client among all threads of a process, so that concurrent requests are batched. "
    "Cannot be used with --http or --scenario.",
)
@click.option(
    "--files",
    type=int,
    default=_DEFAULTS.files,
    show_default=True,
    help="Pages per request. The pages of one upload form one batch.",
)
@click.option(
    "--clients", type=int, default=_DEFAULTS.clients, show_default=True, help="Number of client processes."
)
@click.option(
    "--rate",
    type=Number(),
    help="Open-loop load: send this many requests per second in total, whether or not responses arrive. "
    "Without it the load is closed-loop: each thread waits for a response before it sends its next "
    "request.",
)
@click.option(
    "--choice",
    default=_DEFAULTS.choice,
    show_default=True,
    metavar="uniform|zipf:S|list:FILE|trace:FILE",
    help="How downloads choose pages. uniform: at random. zipf:1: the n-th page is requested 1/n as often "
    "as the first. list: the names in a file, in order, --files per request. trace: the downloads in "
    "a recorded trace.",
)
@click.option(
    "--seed",
    type=int,
    default=_DEFAULTS.seed,
    show_default=True,
    help="Random seed. The same seed gives the same arrival times and page choices.",
)
@click.option(
    "--names",
    type=LocalPath(exists=True, dir_okay=False, path_type=Path),
    help="File of page names to download, one per line. For zipf, list the most popular first.",
)
@click.option(
    "--from",
    "directory",
    type=LocalPath(exists=True, file_okay=False, path_type=Path),
    help="Upload files from this directory, --files random ones in each request.",
)
@click.option(
    "--size",
    default="4KiB",
    show_default=True,
    help="Size of the generated pages that are uploaded when --from is not given.",
)
@click.option(
    "--timeout",
    "timeout_s",
    type=SecondsUpTo(0, 3600, min_open=True),
    default=10.0,
    show_default=True,
    help="Count a request as failed if it has no response after this many seconds.",
)
@click.option(
    "--max-stale",
    "max_stale_s",
    type=Seconds(),
    default=_DEFAULTS.max_stale_s,
    show_default=True,
    metavar="SECONDS",
    help="Accept pages that are up to this many seconds out of date, so that clients can cache page "
    "locations. Cannot be used with --http or --scenario.",
)
@click.option(
    "--place",
    type=parse_place,
    default="",
    envvar="DWS_PLACE",
    metavar="PLACE",
    help="Location (place) of the dws clients; they read from the nearest copy. With --http, the "
    "gateway's place is used instead.  [env DWS_PLACE]",
)
@click.option(
    "--idle",
    "idle_s",
    type=SecondsUpTo(0, 600),
    default=1.0,
    show_default=True,
    metavar="SECONDS",
    help="Measure the nodes' idle resource usage for this long before the load starts. 0 turns off node "
    "monitoring completely.",
)
@click.option(
    "--fail-if",
    "fail_if",
    multiple=True,
    metavar="THRESHOLD",
    help="Exit with status 99 if this condition is true: 'p99>50ms', 'failed>1%', 'upload.p50>=5ms', "
    f"'pages/s<1000'. Can be repeated. Metrics: {', '.join(FIGURES)}.",
)
@click.option(
    "--baseline",
    type=LocalPath(exists=True, dir_okay=False, path_type=Path),
    help="JSON report of an earlier run. The new report shows the speed-up relative to that run.",
)
@JSON_OPTION
@HTML_OPTION
@click.option(
    "--record-trace",
    "record",
    type=LocalPath(dir_okay=False, path_type=Path),
    help="Record every request in this trace file, for use with --choice trace:FILE or by other programs.",
)
def run(
    balancer: str, http: str, directory: Path | None, names: Path | None, size: str, timeout_s: float,
    start_at: str | None, idle_s: float, fail_if: tuple[str, ...], baseline: Path | None,
    json_path: Path | None, html_path: Path | None, record: Path | None, key: Path | None,
    keys: Path | None, listed: Path | None, method: str | None, headers: tuple[str, ...], body: str | None,
    scenario: str, endpoint: str, options: tuple[str, ...], url: str, data: Path | None,
    expect: tuple[str, ...], insecure: bool, cacert: Path | None, stages: str | None, think: str | None,
    **flags: Any,
) -> int:  # fmt: skip
    """Run a load test against a running cluster or any HTTP server.

    The digest of every downloaded page is verified, and a mismatch counts as
    a failed request. Uploads go to a new directory under /load/, so each run
    stores new pages. Ctrl-C stops the run early and reports the results so far.

    \b
    Random pages, 10 per request:       run --count 5000
    Throughput of small durable puts:   run --request upload --files 100 --size 4KiB --count 50 --threads 4
    Response times at a fixed rate:     run --rate 500 --files 1 --threads 16 --duration 30
    Many threads sharing one client:    run --one-client --clients 1 --threads 16 --files 1
    Over HTTP, through the gateway:     run --http http://127.0.0.1:8080 --duration 10 --html report.html
    Any HTTP server:                    run 'http://127.0.0.1:8000/search?q=a' --duration 30s --rate 1k
    Ramp users up and down:             run http://127.0.0.1:8000/ --stages 30s:10,1m:50,30s:0 --think 1s..3s
    A custom scenario in Python:        run --scenario my.py --duration 30s
    Thresholds for CI:                  run --fail-if 'p99>50ms' --fail-if 'failed>0'
    """
    from loadgen import runner
    from loadgen.clients import RunError
    from loadgen.connecting import take_key
    from loadgen.live import LiveTable

    if url and http:
        raise PlanError("give either a URL argument or --http URL, not both")
    if listed is not None and not (url or http):
        url = listed_origin(listed)
    url, access = url_and_access(url or http, cacert, insecure=insecure)
    if stages is not None:
        flags |= _staged(stages, flags["clients"])
    if flags["count"] is None and flags["duration_s"] is None:
        flags["count"] = _DEFAULTS.count
    plan = Plan(**flags, size_bytes=parse_size(size), think_s=None if think is None else parse_think(think))
    if (plan.max_stale_s or plan.one_client) and (url or scenario):
        own = "--max-stale" if plan.max_stale_s else "--one-client"
        other = "--http" if url else "--scenario"
        raise PlanError(f"{own} applies only to dws clients and cannot be used with {other}")
    begin = when(start_at, datetime.now().astimezone()) if start_at else None
    thresholds = [parse(text) for text in fail_if]
    base = read_report(baseline) if baseline else None
    writable(json_path, html_path, record)
    try:
        if scenario:
            if data or expect:
                raise PlanError(
                    "--data and --expect cannot be used with --scenario: a scenario builds and checks "
                    "its own requests"
                )
            given = _options(scenario, url, options)
            with LiveTable(plan) as on_progress:
                report = runner.run_scenario(
                    plan, scenario, endpoint, options=given, timeout_s=timeout_s, start_at=begin,
                    on_progress=on_progress,
                )  # fmt: skip
        elif is_any_server(click.get_current_context(), url, timeout_s, access):
            plan = replace(plan, files=1)
            requests = requests_of(
                url, method, headers, body, listed, data=data, expect=expect, access=access
            )
            with LiveTable(plan, pages=False) as on_progress:
                report = runner.run_http(
                    plan, requests, url, timeout_s=timeout_s, start_at=begin, on_progress=on_progress
                )
        else:
            take_key(key, keys)
            prefix = f"/load/{secrets.token_hex(4)}"
            files = []
            if directory and plan.request != "download":
                files = runner.files_below(directory, plan, prefix)
            if files:
                # The batch is as large as the files are: the size of made-up pages is of no concern.
                plan = replace(plan, size_bytes=0, files=min(plan.files, len(files)))
            site = runner.survey(balancer, plan, read_names(names) if names else None, timeout_s, url, access)
            if site.too_large:
                pages, are = ("page", "is") if site.too_large == 1 else ("pages", "are")
                click.echo(f"{site.too_large:,} {pages} over 64 MiB {are} skipped.", err=True)
            with LiveTable(plan) as on_progress:
                report = runner.run(
                    plan,
                    site,
                    balancer,
                    files=files,
                    prefix=prefix,
                    http=url,
                    access=access,
                    timeout_s=timeout_s,
                    start_at=begin,
                    idle_s=idle_s,
                    record=record,
                    on_progress=on_progress,
                )
    except RunError as error:
        return _failed(str(error), 4 if error.unreachable else 1)
    except OSError as error:
        return _failed(f"cannot run the load test: {error}", 1)
    report.command = _repeating(balancer if report.target == "cluster" else None)
    judge(report, thresholds, (baseline.name, base) if baseline and base else None)
    return _tell(report, json_path, html_path)


def url_and_access(typed: str, cacert: Path | None, *, insecure: bool) -> tuple[str, Access]:
    """The URL without its credentials, empty if none was typed, and what it takes to be served there."""
    url, authorization = split_credentials(typed.strip())
    if not url and (typed or cacert or insecure):
        raise PlanError("credentials, -k and --cacert apply only to HTTP servers; give the server's URL")
    access = Access(authorization, str(cacert or ""), insecure)
    if cacert:
        access.tls()  # a wrong file is told now, not by each client process
    return url and whole_url(url), access


def is_any_server(context: click.Context, url: str, timeout_s: float, access: Access | None = None) -> bool:
    """Whether to ask for the URL as it stands. PlanError if flags say both, RunError if nobody answers."""
    from loadgen import runner

    requests, pages = _given(context, _OF_REQUESTS), _given(context, _OF_PAGES)
    request, choice = context.params["request"], context.params["choice"]
    if request != "download":
        pages.append(f"--request {request}")
    if file_of(choice):
        pages.append(f"--choice {choice}")
    if requests and not url:
        raise PlanError(f"{requests[0]} applies only to HTTP servers; give the server's URL with --http URL")
    if "?" in url:
        requests.append("a URL with a query")
    if requests and pages:
        raise PlanError(
            f"{requests[0]} (for plain HTTP requests) cannot be combined with {pages[0]} (for dws pages)"
        )
    if requests or pages or not url:
        return bool(requests)
    may_be_gateway = bool(context.params["http"])
    if may_be_gateway and runner.leads_to_cluster(url, timeout_s, access or Access()):
        return False
    why = f"no dws gateway responds at {url}" if may_be_gateway else f"{url} is requested exactly as given"
    for flag, is_given in (
        (f"--choice {choice}", choice != "uniform"),
        ("--files", context.params["files"] > 1 and _given(context, {"files": ""})),
        ("--record-trace", context.params["record"]),
    ):
        if is_given:
            raise PlanError(
                f"{flag} needs a list of pages, but {why}; list the pages with --names FILE, or get them "
                "from the cluster with --balancer"
            )
    return True


def _given(context: click.Context, flags: dict[str, str]) -> list[str]:
    return [
        flag
        for name, flag in flags.items()
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE
    ]


def _staged(text: str, clients: int) -> dict[str, Any]:
    """The fields of a plan that stages settle; PlanError if a flag says one of them, too."""
    context = click.get_current_context()
    settled = {"duration_s": "--duration", "count": "--count", "threads": "--threads or --connections"}
    if given := _given(context, settled):
        raise PlanError(f"--stages sets the number of users and the duration; remove {given[0]}")
    stages = parse_stages(text)
    users = max(stage.users for stage in stages)
    if not users:
        raise PlanError(f"--stages {text!r} must have at least one stage with more than 0 users")
    if context.get_parameter_source("clients") is ParameterSource.DEFAULT:
        clients = max(min(clients, users), ceil(users / THREADS_MAX))
    return {
        "stages": stages,
        "duration_s": sum(stage.duration_s for stage in stages),
        "clients": clients,
        "threads": min(ceil(users / max(clients, 1)), THREADS_MAX),
    }


def _options(scenario: str, url: str, options: Sequence[str]) -> dict[str, str]:
    """Those of a scenario of one's own; PlanError if it cannot be one."""
    path = scenario if scenario.endswith(".py") else scenario.rpartition(":")[0]
    if not path:
        raise PlanError(
            f"--scenario must look like my.py, my.py:Name or package.module:Name, got {scenario!r}"
        )
    check_local(path)
    if path.endswith(".py") and not Path(path).is_file():
        raise PlanError(f"scenario file not found: {path!r}")
    if url:
        raise PlanError("--scenario cannot be used with a URL or --http; pass the target with --endpoint")
    for one in options:
        if "=" not in one:
            raise PlanError(f"--option must look like NAME=VALUE, got {one!r}")
    return {name: value for name, _, value in (one.partition("=") for one in options)}


def _repeating(balancer: str | None) -> list[str]:
    """What to type to run this again, also where the environment says something else."""
    context = click.get_current_context()
    command = list(context.obj or [])
    if balancer and context.get_parameter_source("balancer") is ParameterSource.ENVIRONMENT:
        command += ["-b", balancer]
    return command


def judge(report: Report, thresholds: Sequence[Threshold], base: tuple[str, Report] | None) -> None:
    """Work out what the report's figures mean, against thresholds and a baseline: (its name, what it was)."""
    if base:
        name, its = base[0], summarise(base[1]).together
        report.baseline = Baseline(
            name,
            its.requests_per_s,
            its.pages_per_s,
            its.bytes_per_s,
            differences(base[1], report, (name, "this run")) + shortcomings(base[1], name),
        )
    report.summary = summarise(report)
    report.checks = [check(threshold, report) for threshold in thresholds]


@cli.command()
@click.option(
    "--html",
    "html_path",
    type=LocalPath(dir_okay=False, path_type=Path),
    show_default=True,
    default=Path("dws-demo-report.html"),
    help="Write the HTML report to this file.",
)
@click.option("--keys", is_flag=True, help="Run the cluster with keys (authentication and encryption).")
def demo(html_path: Path, keys: bool) -> int:
    """Run a 30-second demo on a temporary cluster.

    Starts a cluster, stores a site with two copies of each page, runs a load
    test, slows one server down and prints the analysis.
    """
    from loadgen.demo import Options
    from loadgen.demo import main as tell

    return tell(Options(html=html_path, keys=keys))


def _tell(report: Report, json_path: Path | None, html_path: Path | None) -> int:
    to_stdout = str(json_path) == "-"
    click.echo(to_text(report), err=to_stdout)
    if report.prefix:
        hint = f"Uploaded pages are under {report.prefix}; remove them with `dws rm -r {report.prefix}`."
        click.echo(f"\n{hint}", err=to_stdout)
    to_file(report, json_path, html_path)
    return _code(report)


def _code(report: Report) -> int:
    if report.interrupted:
        return 130
    if report.checks:
        return CROSSED if any(one.failed for one in report.checks) else 0
    return 1 if report.summary and report.summary.failures else 0


for _command in COMMANDS:
    cli.add_command(_command)
