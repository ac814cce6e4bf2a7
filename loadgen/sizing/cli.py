"""The command `dws-loadgen sizing`."""

from pathlib import Path
from typing import Final

import click

from dws.cli.local_path import LocalPath
from dws.errors import DwsError
from loadgen.sizing.steps import STEPS, Sizing

#: The steps kill nodes and remove pages, so they run only in a directory that has this file.
MARKER: Final = "sizing-run"


@click.command("sizing")
@click.argument("data", type=LocalPath(file_okay=False, path_type=Path))
@click.option(
    "--pages", type=click.IntRange(1_000), default=1_000_000, show_default=True, help="The number of pages."
)
@click.option(
    "--only", type=click.Choice(list(STEPS)), multiple=True, help="Run only this step. Can be repeated."
)
@click.option(
    "--baseline",
    type=LocalPath(exists=True, file_okay=False, path_type=Path),
    help="The source tree of a release with the same catalog format. `restart` also restarts its balancer.",
)
def sizing(data: Path, pages: int, only: tuple[str, ...], baseline: Path | None) -> int:
    """Measure memory, restarts and long commands on a cluster with many pages.

    The step `fill` creates the cluster in DATA, which must be new or empty. It needs about 2 GB of disk space
    per million pages. The directory is kept, so that later runs can repeat steps with --only and the same
    --pages. The step `rebalance` adds a web server, after which only `checks` and `rm` can run. `checks`
    adds a site for every 4,000 pages. `failover` needs etcd.
    """
    steps = [name for name in STEPS if name in only or not only]
    if "fill" in steps and data.exists() and any(data.iterdir()):
        raise click.UsageError(f"{data} is not empty: name a new directory, or use --only without `fill`")
    if "fill" not in steps and not (data / MARKER).exists():
        raise click.UsageError(f"{data} was not created by this command: run the step `fill` first")
    if baseline is not None and ("restart" not in steps or not (baseline / "dws" / "__main__.py").exists()):
        raise click.UsageError("--baseline needs the step `restart`, and a directory that contains dws/")

    def note(name: str, value: float, unit: str) -> None:
        click.echo(f"{name:<45}{value:>12,.2f} {unit}")

    run = Sizing(data, pages, baseline, note)
    try:
        for name in steps:
            STEPS[name](run)
            (data / MARKER).touch()
    except DwsError as error:
        raise click.ClickException(str(error)) from error
    return 0
