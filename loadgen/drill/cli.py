"""The command `drill`: flags in, progress and a verdict out.

What lives here: flags and exit codes. What must not: the drill itself (drill.py).

0 passed · 1 failed: something was lost, wrong or not seen · 2 wrong usage · 3 the drill could not be run ·
130 interrupted.
"""

import math
import secrets
from pathlib import Path
from typing import Any, Final

import click
from click.core import ParameterSource

from dws.cli.help_layout import grouped
from dws.cli.local_path import LocalPath
from dws.errors import ConfigError, DwsError
from dws.protocol.config import Config
from dws.protocol.limits import CHUNK_BYTES, GET_MAX_BYTES
from dws.settings.resolution import Settings
from dws.supervisor.options import BALANCERS_MOST
from loadgen.cli_reports import JSON_OPTION, OutputError, writable, write_json
from loadgen.drill.agent_faults import HOST_FAULTS
from loadgen.drill.bodies import HEAD_BYTES
from loadgen.drill.faults import FAULTS, HOSTS_LAYOUT, LAYOUTS, NODES_LAYOUT
from loadgen.drill.hosts_cluster import HostsCluster
from loadgen.drill.line_faults import LineCluster
from loadgen.drill.region_faults import RegionsCluster
from loadgen.plan import PlanError
from loadgen.sizes import Seconds, SecondsUpTo, parse_size

NOT_RUN: Final = 3
_ROUNDS_MOST: Final = 10_000
#: Of a line, in bytes a second.
_RATES: Final = (16_000, 1_000_000_000)
_WEBSERVERS: Final = 4
#: The clusters that decide on their web servers themselves, and how many they run.
_OWN_WEBSERVERS: Final = {
    HostsCluster: "one per host; set the number of hosts with --balancers",
    LineCluster: "one for each possible copy of a page",
    RegionsCluster: "two in each region",
}
#: With a longer think time, one client could not make the requests that a round waits for in time.
_THINK_MOST_S: Final = 0.25
_NOT_FOR_HOSTS: Final = ("webservers", "balancers", "lines", "slower", "seconds")
#: A fault is followed by garbage and copies too many; nobody waits a minute for each. What a fault leads to
#: comes at once: a server that dies is not awaited.
_HASTY: Final = {"garbage_s": 5.0, "repair_after_s": 0.0}


class _ThinkTime(SecondsUpTo):
    like = "50ms or 0.2s"


@click.command(
    "drill",
    cls=grouped(
        "--fault --layout --rounds --minutes --seed",
        {
            "Cluster": "--webservers --balancers --copies --set --keys --log-level",
            "Workload": "--seconds --pages --size --large --threads --think --callers",
        },
    ),
    epilog=f"""\b
Examples:
  dws-loadgen drill --fault kill
  dws-loadgen drill --fault partition --rounds 3 --seed 7
  dws-loadgen drill --fault kill --pages 10000 --size 64KiB
  dws-loadgen drill --fault random --rounds 200 --json drill.json
  dws-loadgen drill --layout hosts --fault all

\b
Faults:
{chr(10).join(f"  {name:<14} {fault.title}" for name, fault in FAULTS.items())}

\b
Faults with --layout hosts:
{chr(10).join(f"  {name:<14} {fault.title}" for name, fault in HOST_FAULTS.items())}

\b
Exit codes:
    0  passed
    1  failed: a page was lost or corrupted, a read failed, or the fault had no visible effect
    2  usage error
    3  the drill cannot run on this machine
  130  interrupted""",
)
@click.option(
    "--fault",
    type=click.Choice(list(FAULTS | HOST_FAULTS)),
    required=True,
    metavar="FAULT",
    help="The fault to inject (listed below).",
)
@click.option(
    "--layout",
    type=click.Choice(list(LAYOUTS)),
    default=NODES_LAYOUT,
    show_default=True,
    help="`nodes` starts separate `dws serve` processes. `hosts` starts three `dws host run` processes, "
    "which always have keys, and requires etcd.",
)
@click.option(
    "--rounds",
    type=click.IntRange(1, _ROUNDS_MOST),
    help="Number of times to inject the fault.  [default: 1; 6 for `line`, 4 for `region`, 3 for "
    "`gateways`, 4 for `crash`, 7 for `all`; unlimited with --minutes]",
)
@click.option(
    "--minutes", type=click.FloatRange(0, 1440), help="Do not start new rounds after this many minutes."
)
@click.option(
    "--seed", type=int, help="Random seed that selects the nodes and pages to hit.  [default: random]"
)
@click.option(
    "--seconds",
    type=click.FloatRange(1, 86_400),
    default=60.0,
    show_default=True,
    help="Duration of the `busy` fault.",
)
@click.option(
    "--line",
    "lines",
    metavar="RATE,TIME",
    multiple=True,
    help="For the `line` fault: test only this network link, given as bytes per second and round-trip "
    "time, such as 64KB,300ms. Can be repeated.",
)
@click.option(
    "--slower",
    type=click.FloatRange(1, 100),
    default=1.0,
    show_default=True,
    help="For the `line` fault: multiply all time limits by this factor, for use on a busy machine.",
)
@click.option(
    "--webservers",
    type=click.IntRange(3, 16),
    help=f"Number of web servers.  [default: {_WEBSERVERS}; 3 for `line`; for `hosts`, one per balancer]",
)
@click.option(
    "--balancers",
    type=click.IntRange(1, BALANCERS_MOST),
    help="Number of balancers. More than one requires etcd.  [default: the minimum for the fault]",
)
@click.option(
    "--pages",
    type=click.IntRange(1, 1_000_000),
    default=400,
    show_default=True,
    help="Number of read-only pages to store before the load starts.",
)
@click.option("--size", default="16KiB", show_default=True, help="Size of each read-only page, up to 1 MiB.")
@click.option(
    "--large",
    default="24MiB",
    show_default=True,
    help="Size of one additional page that is downloaded repeatedly, up to 64 MiB.",
)
@click.option(
    "--threads",
    type=click.IntRange(1, 64),
    default=4,
    show_default=True,
    help="Number of clients that read and write.",
)
@click.option(
    "--think",
    "think_s",
    type=_ThinkTime(0, _THINK_MOST_S),
    default=0.0,
    metavar="TIME",
    help="The least time that each client waits between two requests, such as 50ms. It lightens the load.",
)
@click.option(
    "--callers",
    type=click.IntRange(0, 64),
    default=0,
    show_default=True,
    help="Add this many threads that share one client, and this many tasks that share one asyncio client. "
    "Ignored by the `balancer-disk` and `line` faults.",
)
@click.option(
    "--copies", type=click.IntRange(2, 3), default=2, show_default=True, help="Copies of each page."
)
@click.option(
    "--set",
    "pairs",
    metavar="KEY=VALUE",
    multiple=True,
    help="Set a field of dws.protocol.config.Config, such as dead_s=4. Can be repeated.",
)
@click.option("--keys", is_flag=True, help="Run the cluster with keys (authentication and encryption).")
@click.option(
    "--log-level", default="info", show_default=True, metavar="LEVEL", help="Log level of the nodes."
)
@click.option(
    "--keep",
    type=LocalPath(file_okay=False, path_type=Path),
    metavar="DIR",
    help="If the drill fails, copy the nodes' data directories here.",
)
@JSON_OPTION
def drill(
    fault: str, rounds: int | None, minutes: float | None, seed: int | None, seconds: float,
    webservers: int | None, balancers: int | None, pages: int, size: str, large: str, threads: int,
    copies: int, pairs: tuple[str, ...], log_level: str, keep: Path | None, json_path: Path | None,
    keys: bool, lines: tuple[str, ...], slower: float, callers: int, layout: str, think_s: float,
) -> int:  # fmt: skip
    """Inject a fault into a test cluster under load.

    The drill checks that the cluster keeps its guarantees. Clients read and write throughout, and their
    history is checked for consistency. At the end, every copy of every page is read back. Killed nodes stay
    down until the drill restarts them, except in the `crash` fault.

    The cluster runs on this machine, on free ports, in a temporary directory that is removed at the end.
    If the drill fails, it keeps the nodes' logs and prints their location.
    """
    from loadgen.drill.drill import DrillOptions, run
    from loadgen.drill.report import to_json, to_text
    from loadgen.drill.workload import Shape

    _check_layout(layout, fault)
    writable(json_path)
    to_stdout = str(json_path) == "-"

    def say(text: str) -> None:
        click.echo(text, err=to_stdout)

    options = DrillOptions(
        fault=fault,
        rounds=rounds or (_ROUNDS_MOST if minutes else len(lines) or LAYOUTS[layout][fault].rounds),
        minutes=minutes or math.inf,
        seed=secrets.randbits(32) if seed is None else seed,
        seconds=seconds,
        webservers=_webservers(fault, webservers),
        balancers=_balancers(fault, balancers, layout),
        shape=Shape(
            pages=pages,
            page_bytes=_size("--size", size, CHUNK_BYTES),
            large_bytes=_size("--large", large, GET_MAX_BYTES),
            threads=threads,
            callers=callers,
            rest_s=think_s,
        ),
        config=_config(fault, copies, pairs, layout),
        log_level=log_level,
        keep=keep,
        keys=keys,
        lines=_lines(fault, lines),
        slower=slower,
        layout=layout,
    )  # fmt: skip
    try:
        report = run(options, list(click.get_current_context().obj or []), say)
    except (DwsError, OSError) as error:
        click.echo(f"dws-loadgen: error: cannot run the drill: {error}", err=True)
        return NOT_RUN
    say("\n" + to_text(report))
    if json_path:
        try:
            write_json(json_path, to_json(report))
        except OutputError as error:
            click.echo(f"dws-loadgen: error: {error}", err=True)
            return NOT_RUN
    if report.interrupted:
        return 130
    return 0 if report.passed else 1


def _check_layout(layout: str, fault: str) -> None:
    """Raise UsageError if the fault or a given option does not apply to the layout."""
    if fault not in LAYOUTS[layout]:
        needed = NODES_LAYOUT if fault in FAULTS else HOSTS_LAYOUT
        raise click.UsageError(
            f"the {fault} fault requires --layout {needed}; the faults of --layout {layout} are "
            + ", ".join(LAYOUTS[layout])
        )
    if layout != HOSTS_LAYOUT:
        return
    context = click.get_current_context()
    flags = {option.name: option.opts[0] for option in context.command.params}
    for name in _NOT_FOR_HOSTS:
        if context.get_parameter_source(name) is not ParameterSource.DEFAULT:
            raise click.UsageError(f"{flags[name]} applies only to --layout {NODES_LAYOUT}; leave it out")


def _config(fault: str, copies: int, pairs: tuple[str, ...], layout: str = NODES_LAYOUT) -> Config:
    """The defaults, what the fault wants, then what the user says."""
    wanted: dict[str, Any] = {"copies": copies, **_HASTY, **LAYOUTS[layout][fault].config}
    try:
        config = Settings({}, {}).config(wanted, pairs)
    except ConfigError as error:
        raise click.UsageError(str(error)) from error
    if layout == HOSTS_LAYOUT and config.copies != 2:
        raise click.UsageError(
            f"--copies {config.copies}: --layout {layout} requires 2, because a fault leaves two web servers"
        )
    if LAYOUTS[layout][fault].cluster is RegionsCluster and config.copies != 2:
        raise click.UsageError(
            f"--copies {config.copies}: the {fault} fault requires 2, because each region has two web servers"
        )
    return config


def _lines(fault: str, texts: tuple[str, ...]) -> tuple[tuple[float, float], ...]:
    if texts and FAULTS[fault].cluster is not LineCluster:
        raise click.UsageError(f"--line cannot be used with the {fault} fault")
    found = []
    for text in texts:
        rate, _, time = text.partition(",")
        try:
            found.append((float(parse_size(rate)), float(Seconds().convert(time, None, None))))
        except (PlanError, click.BadParameter) as error:
            raise click.UsageError(
                f"--line {text}: expected RATE,TIME, such as 64KB,300ms: {error}"
            ) from error
        if not _RATES[0] <= found[-1][0] <= _RATES[1] or not 0 <= found[-1][1] <= 1:
            raise click.UsageError(
                f"--line {text}: the rate must be 16 KB to 1 GB per second, and the round-trip time at "
                "most 1 s"
            )
    return tuple(found)


def _webservers(fault: str, wanted: int | None) -> int:
    if wanted and (runs := _OWN_WEBSERVERS.get(FAULTS[fault].cluster)):
        raise click.UsageError(f"--webservers cannot be used with the {fault} fault, which runs {runs}")
    return wanted or _WEBSERVERS


def _balancers(fault: str, wanted: int | None, layout: str = NODES_LAYOUT) -> int:
    least, most = LAYOUTS[layout][fault].balancers_least, LAYOUTS[layout][fault].balancers_most
    count = wanted or least
    if not least <= count <= most:
        takes = f"{least} to {most}" if least < most else least
        raise click.UsageError(f"--balancers {count}: the {fault} fault requires {takes}")
    return count


def _size(flag: str, text: str, most: int) -> int:
    size = parse_size(text)
    if not HEAD_BYTES <= size <= most:
        raise click.UsageError(f"{flag} must be {HEAD_BYTES} to {most:,} bytes, got {text}")
    return size
