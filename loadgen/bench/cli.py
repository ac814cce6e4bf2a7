"""The command `bench`: flags in, progress, a table, JSON and a chart out.

What lives here: flags, exit codes. What must not: the bench itself (bench).

0 everything that is wanted was reached · 1 something was missed · 2 wrong usage · 3 something to compare
with is missing · 4 not to be believed · 130 interrupted.
"""

from pathlib import Path
from typing import Final

import click
import msgspec

from dws.cli.local_path import LocalPath
from loadgen.bench.table import ALL, EVERYDAY, GROUPS, MANY_FILES, chosen
from loadgen.cli_reports import HTML_OPTION, JSON_OPTION, OutputError, writable, write, write_json

_DATA_HELP: Final = (
    "Create the temporary data directory under this directory.  [default: the system's temporary directory]"
)


@click.command(
    "bench",
    epilog=f"""\b
Examples:
  dws-loadgen bench --json bench.json --html bench.html
  dws-loadgen bench --only everyday --seed 7
  dws-loadgen bench --only three-hosts                       (needs root)
  dws-loadgen bench --only many-files --rounds 1             (needs root)
  dws-loadgen bench --only cold-disk --rounds 3              (needs root)
  dws-loadgen bench --only reads --rounds 3
  dws-loadgen bench --only host-tail --only nginx-tail
  dws-loadgen bench --small --rounds 1 --show-unbelieved     (a smoke test)

\b
Keys for --only, besides those of the everyday jobs:
{chr(10).join(f"  {key:<20} {title}" for key, (title, _) in ALL.items() if key not in EVERYDAY)}

\b
Groups for --only:
  {", ".join(GROUPS)}

\b
Exit codes:
    0  all targets were met
    1  a target was missed
    2  usage error
    3  a program to compare with or the site is missing, or a server did not start
    4  unreliable results: the machine was busy with other work, or --small was used
  130  interrupted""",
)
@click.option(
    "--rounds",
    type=click.IntRange(1, 1000),
    default=5,
    show_default=True,
    help="Number of rounds. Each round takes every measurement once, one server at a time.",
)
@click.option(
    "--seconds",
    type=click.FloatRange(0.2, 600),
    default=3.0,
    show_default=True,
    help="Duration of each measurement.",
)
@click.option(
    "--only",
    multiple=True,
    metavar="KEY",
    help="Run only this measurement or group (listed below). Can be repeated.",
)
@click.option(
    "--small", is_flag=True, help="Use small data sets. The results are always marked as unreliable."
)
@click.option(
    "--show-unbelieved",
    is_flag=True,
    help="Print ratios even if they are unreliable, labelled as such. Does not change the exit code.",
)
@click.option(
    "--data", type=LocalPath(exists=True, file_okay=False, writable=True, path_type=Path), help=_DATA_HELP
)
@click.option(
    "--site",
    type=LocalPath(exists=True, file_okay=False, path_type=Path),
    help="The static site for the group `backup`.  [default: the Python documentation, from the "
    "Debian package python3.11-doc]",
)
@click.option("--seed", default=1, show_default=True, help="Chooses the data of the everyday jobs.")
@click.option(
    "--files",
    type=click.IntRange(100),
    help="The number of files that the group `many-files` stores.  [default: 2000000]",
)
@JSON_OPTION
@HTML_OPTION
def bench(
    rounds: int, seconds: float, only: tuple[str, ...], small: bool, show_unbelieved: bool, data: Path | None,
    site: Path | None, seed: int, files: int | None, json_path: Path | None,
    html_path: Path | None,
) -> int:  # fmt: skip
    """Benchmark dws against Caddy, MinIO, Garage, nginx and SeaweedFS.

    Everything runs on this machine. Each round measures dws and the other servers in turn, and results are
    medians over all rounds. Without --only, it measures `dws host run` with its defaults (the groups
    everyday and one-host), and the Python client (the groups reads and writes).

    The machine must be otherwise idle. If other processes use too much CPU, the results are marked as
    unreliable and no ratios are printed.
    """
    from loadgen.bench.bench import Options
    from loadgen.bench.bench import bench as measure
    from loadgen.bench.figures import exit_code
    from loadgen.bench.html import to_html
    from loadgen.bench.text import to_text

    try:
        wanted = chosen(only)
    except KeyError as error:
        raise click.UsageError(f"--only {error.args[0]}: unknown key or group; see `bench --help`") from None
    if files and not MANY_FILES.keys() & wanted:
        raise click.UsageError("--files needs `--only many-files`")
    writable(json_path, html_path)
    options = Options(
        keys=wanted, rounds=rounds, seconds=seconds, small=small, show_unbelieved=show_unbelieved, data=data,
        site=site, seed=seed, files=files,
    )  # fmt: skip
    try:
        command = list(click.get_current_context().obj or [])
        result = measure(options, command, lambda line: click.echo(line, err=True))
    except OSError as error:
        raise OutputError(f"cannot run the benchmark: {error}") from error
    click.echo(to_text(result), err=str(json_path) == "-")
    if json_path:
        write_json(json_path, msgspec.json.format(msgspec.json.encode(result), indent=1) + b"\n")
    if html_path:
        write(html_path, to_html(result).encode())
    return exit_code(result)
