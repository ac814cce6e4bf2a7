"""The `dws sim` command group. Each subcommand is in its own module and is imported on demand."""

from typing import Final

import click

from dws.cli.help_layout import LazyGroup, examples

_COMMANDS: Final = {
    "fuzz": ("simulation.fuzz", "Check the cluster's invariants under random workloads and faults."),
    "replay": ("simulation.fuzz", "Replay a simulation seed or a node's recording."),
    "scale": ("simulation.studies", "Simulate a large cluster that loses servers."),
    "whatif": ("simulation.studies", "Compare load-balancing policies."),
}


@examples("""
  dws sim fuzz --seeds 1000 --jobs 2
  dws sim replay records/web-2-7.rec
  dws sim whatif --servers 500 --pages 1000000 --rate 10000 --skew zipf:1.1
""")
@click.group(cls=LazyGroup, sections={"Commands": _COMMANDS})
def sim() -> None:
    """Simulate a cluster in virtual time, or replay a node's recording."""
