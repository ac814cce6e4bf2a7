"""The commands `dws sim whatif` and `dws sim scale`, which study a modelled cluster of any size."""

import resource
import sys
import time
from pathlib import Path
from typing import Any, Final

import click
import msgspec

from dws.cli import exits, output, times
from dws.cli.help_layout import examples
from dws.cli.local_path import LocalPath
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, json_option, pass_session
from dws.errors import ConfigError
from dws.sim.environment.observer import BrokenInvariant
from dws.sim.environment.options import NONE, REGIONS, Options
from dws.sim.fuzz import BROKEN, EXIT_CODES, NO_CONVERGENCE, NoConvergence
from dws.sim.scale import ScaleStage
from dws.sim.scale import run as run_at_scale
from dws.sim.studies.demand import RequestSchedule, recorded
from dws.sim.studies.whatif import PolicyResult, Study, StudyResult, run

#: Options that conflict with --trace, because the trace determines their values.
_SET_BY_TRACE: Final = ("rate", "skew", "pages", "requests")
# getrusage reports kilobytes, except on macOS, where it reports bytes.
_MAXRSS_PER_MB = 1 << 20 if sys.platform == "darwin" else 1 << 10


@examples("""
  dws sim whatif --servers 8 --rate 4000 --service-time 1ms
  dws sim whatif --servers 500 --pages 1000000 --rate 10000 --skew zipf:1.1
  dws sim whatif --servers 12 --trace monday.trace --policy least-load,random --json

\b
Every policy gets the same requests, pages and service times, generated from --seed.
Servers are modelled as queues. Load tracking, policies and placement use the
production code, and the balancer's load data is up to one heartbeat old.
docs/design/simulation.md lists what the model leaves out.
""")
@click.command()
@click.option("--servers", type=int, metavar="N", help="Number of web servers.  [default: 5]")
@click.option("--pages", type=int, metavar="N", help="Total number of pages.  [default: 10,000]")
@click.option("--copies", type=int, metavar="N", help="Number of replicas of each page.  [default: 2]")
@click.option(
    "--policy",
    metavar="NAME,…",
    help="Policies to compare.  [default: least-load,round-robin,random,two-choices]",
)
@click.option(
    "--rate", type=float, metavar="N", help="Total requests per second.  [default: 70 % of capacity]"
)
@click.option("--skew", metavar="uniform|zipf:S", help="Distribution of page popularity.  [default: uniform]")
@click.option(
    "--requests", type=int, metavar="N", help="Number of requests.  [default: 2 minutes' worth, at most 1M]"
)
@click.option("--workers", type=int, metavar="N", help="Concurrent requests per server.  [default: 1]")
@click.option(
    "--service-time", "service_s", metavar="TIME", type=times.short_duration,
    help="Mean time to serve one request, such as 1ms or 50us.  [default: 1ms]",
)  # fmt: skip
@click.option(
    "--service", metavar="exponential|constant", help="Distribution of service times.  [default: exponential]"
)
@click.option("--page-size", "page_bytes", metavar="SIZE", type=times.size, help="[default: 16KiB]")
@click.option(
    "--batch", type=int, metavar="N", help="Pages per upload, stored on the same servers.  [default: 1,000]"
)
@click.option(
    "--copy-rate", "copy_rate_bytes", metavar="SIZE", type=times.rate,
    help="Bytes per second that an idle server copies during repair.  [default: 100MB]",
)  # fmt: skip
@click.option("--seed", type=int, metavar="N", help="Random seed.  [default: 1]")
@click.option(
    "--trace", metavar="FILE", type=LocalPath(exists=True, dir_okay=False, path_type=Path),
    help="Read the requests from a trace recorded by loadgen with --record-trace.",
)  # fmt: skip
@json_option
@pass_session
def whatif(session: Session, /, trace: Path | None, policy: str | None, **flags: Any) -> None:
    """Compare load-balancing policies by fairness, wait times, and repair time after losing 1 % of servers.
    """
    given = {name: value for name, value in flags.items() if value is not None}
    if trace is not None:
        clashing = [f"--{name}" for name in _SET_BY_TRACE if name in given]
        if clashing:
            raise click.UsageError(f"cannot combine {', '.join(clashing)} and --trace: the trace sets these")
    if policy is not None:
        given["policies"] = tuple(dict.fromkeys(name.strip() for name in policy.split(",")))
    study = Study(**given)
    with ProgressBar("simulate") as bar:
        findings = run(study, bar.show_share, _recorded(trace) if trace is not None else None)
    session.print_result(msgspec.to_builtins(findings), report(findings))


def _recorded(trace: Path) -> RequestSchedule:
    with trace.open("rb") as file:
        return recorded(file, str(trace))


def report(findings: StudyResult) -> str:
    study = findings.study
    repair = findings.outcomes[0].repair
    lines = [
        f"servers   {study.servers:,} with {study.workers} worker{'s' * (study.workers != 1)} each,"
        f" {study.service} service time of {output.duration_text(study.service_s)}:"
        f" capacity {study.capacity:,.0f} requests/s",
        f"pages     {study.pages:,}, {study.copies} copies, uploaded {study.batch:,} at a time;"
        f" the most popular page gets {findings.most_wanted:.3%} of all requests",
        f"requests  {findings.requests:,} at {findings.rate:,.0f}/s: {findings.load:.1%} of capacity,"
        f" {findings.duration_s:,.2f} s of virtual time, of which the first 10% is warm-up",
        *_warnings(findings),
        "",
        output.table(_HEADINGS, [_row(each) for each in findings.outcomes]),
        "",
        f"lost      {output.counted(repair.servers, 'server')} at the end, detected after"
        f" {repair.detected_s:g} s: {repair.pages_short:,} pages under-replicated,"
        f" {repair.pages_gone:,} pages lost, {output.bytes_text(repair.bytes_copied)} copied",
    ]
    return "\n".join(lines)


_HEADINGS: Final = (
    "policy", ">max/mean", ">Jain", ">busiest", ">overloaded",
    ">wait mean", ">p50", ">p99", ">p99.9", ">repaired after",
)  # fmt: skip


def _row(outcome: PolicyResult) -> tuple[str, ...]:
    waits = (outcome.wait_mean_s, outcome.wait_p50_s, outcome.wait_p99_s, outcome.wait_p999_s)
    return (
        outcome.policy,
        f"{outcome.max_over_mean:.3f}",
        f"{outcome.jain:.4f}",
        f"{outcome.busiest:.1%}",
        f"{outcome.overloaded:,}",
        *map(output.duration_text, waits),
        output.duration_text(outcome.repair.seconds),
    )


def _warnings(findings: StudyResult) -> list[str]:
    """Return warnings if a `dws sim whatif` simulation was overloaded or too short to be reliable."""
    study = findings.study
    warnings = []
    if findings.holders_needed > study.copies:
        warnings.append(
            f"warning   the most popular page needs {findings.holders_needed:,} replicas but has"
            f" {study.copies}: its wait times keep growing while the load lasts"
        )
    elif any(outcome.overloaded for outcome in findings.outcomes):
        warnings.append("warning   some servers are overloaded: their wait times grow while the load lasts")
    beats = findings.duration_s / study.config.beat_s
    if beats < _BEATS_MIN:
        warnings.append(
            f"warning   the run lasts only {beats:.1f} heartbeats; raise --requests to model stale load data"
        )
    return warnings


#: The results are only reliable if the run lasts at least this many heartbeat intervals.
_BEATS_MIN: Final = 8


@examples("""
  dws sim scale
  dws sim scale --regions 10
  dws sim scale --servers 200 --pages 1000000 --seconds 10

\b
The cluster starts with its pages preloaded and uses the default production settings. The exit code is 0 on
success, 10 if an invariant was violated, and 11 if the cluster did not converge.""")
@click.command()
@click.option("--servers", type=int, default=1000, show_default=True, help="Number of web servers.")
@click.option("--pages", type=int, default=100_000, show_default=True, help="Total number of pages.")
@click.option("--copies", type=int, default=2, show_default=True, help="Number of replicas of each page.")
@click.option("--clients", type=int, default=10, show_default=True, help="Number of simulated clients.")
@click.option(
    "--seconds", default="3s", metavar="TIME", type=times.short_duration, show_default=True,
    help="Virtual duration of client work.",
)  # fmt: skip
@click.option("--regions", type=int, default=1, show_default=True, help="Regions to spread the servers over.")
@click.option("--kill", type=int, help="Number of servers to kill.  [default: 1, or a whole region]")
@click.option("--seed", type=click.IntRange(0), default=1, show_default=True, help="Random seed.")
def scale(
    servers: int, pages: int, copies: int, clients: int, seconds: float, regions: int, kill: int | None,
    seed: int,
) -> int:  # fmt: skip
    """Simulate a large cluster: run a workload, kill servers, and wait until all replicas are restored."""
    began_s = time.process_time()

    def print_stage(stage: ScaleStage) -> None:
        spent_s = time.process_time() - began_s
        memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // _MAXRSS_PER_MB
        output.data(
            f"{stage.name:<7} {stage.text}: {stage.virtual_s:.1f} virtual s, {stage.events:,} events; "
            f"{spent_s:.1f} s of CPU time so far, peak memory {memory:,} MB"
        )

    try:
        places = REGIONS if regions > 1 else NONE
        options = Options(
            servers=servers, copies=copies, clients=clients, seconds=seconds, places=places, regions=regions
        )
        run_at_scale(options, pages, kill, print_stage, seed)
    except ConfigError as error:
        raise click.UsageError(f"--{error}") from None
    except (NoConvergence, BrokenInvariant) as error:
        output.data(str(error))
        return EXIT_CODES[BROKEN if isinstance(error, BrokenInvariant) else NO_CONVERGENCE]
    return exits.OK
