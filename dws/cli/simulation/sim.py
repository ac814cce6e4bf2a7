"""The `dws sim` command group. Each subcommand is in its own module and is imported on demand."""

from importlib import import_module
from typing import Final

import click

from dws.cli.lazy_group import LazyGroup

# Command → (module in this package, attribute name). --help lists the commands in this order.
_COMMANDS: Final = {
    "fuzz": ("fuzz", "fuzz"),
    "replay": ("replay", "replay"),
    "scale": ("scale", "scale"),
    "whatif": ("whatif", "whatif"),
}


class _Group(LazyGroup):
    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in _COMMANDS:
            return None
        module, name = _COMMANDS[cmd_name]
        command: click.Command = getattr(import_module(f"dws.cli.simulation.{module}"), name)
        return command


@click.group(
    cls=_Group,
    epilog="""\b
Examples:
  dws sim fuzz --seeds 1000 --jobs 2
  dws sim replay records/web-2-7.rec
  dws sim whatif --servers 500 --pages 1000000 --rate 10000 --skew zipf:1.1
""",
)
def sim() -> None:
    """Simulate a cluster in virtual time, or replay a node's recording."""
