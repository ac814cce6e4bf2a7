"""The `dws sim scale` command, which simulates a large cluster on one CPU core."""

import resource
import sys
import time

import click

from dws.cli import exits, output, times
from dws.cli.option_groups import examples
from dws.errors import ConfigError
from dws.sim.environment.observer import BrokenInvariant
from dws.sim.environment.options import NONE, REGIONS, Options
from dws.sim.fuzz import BROKEN, EXIT_CODES, NO_CONVERGENCE, NoConvergence
from dws.sim.scale import ScaleStage, run

# getrusage reports kilobytes, except on macOS, where it reports bytes.
_MAXRSS_PER_MB = 1 << 20 if sys.platform == "darwin" else 1 << 10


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
        run(options, pages, kill, print_stage, seed)
    except ConfigError as error:
        raise click.UsageError(f"--{error}") from None
    except (NoConvergence, BrokenInvariant) as error:
        output.data(str(error))
        return EXIT_CODES[BROKEN if isinstance(error, BrokenInvariant) else NO_CONVERGENCE]
    return exits.OK
