"""The `dws host` command group."""

from typing import Final

import click

from dws.cli.help_layout import LazyGroup, examples
from patterns.zeromq import interrupts

_COMMANDS: Final = {
    "run": ("hosts.run", "Run everything that this host needs."),
    "ready": ("hosts.ready", "Check that this host is serving."),
    "invite": ("hosts.membership", "Print an invitation with which another host can join."),
    "ls": ("hosts.membership", "List the hosts, and say which failures the cluster survives."),
    "remove": ("hosts.membership", "Remove a live or dead host from the cluster."),
    "renumber": ("hosts.membership", "Reconnect the hosts after all their addresses have changed."),
    "recover": ("hosts.recover", "Continue on this host after the other voting hosts were lost."),
}


@examples("""
  dws host run --data /srv/dws               start a cluster, or restart this host
  dws host invite --data /srv/dws            print an invitation for the next host
  dws host ls --data /srv/dws
""")
@click.group(cls=LazyGroup, sections={"Commands": _COMMANDS}, linux_only=("run", "ready", "recover"))
@click.pass_context
def host(ctx: click.Context) -> None:
    """Run a host, and invite, list and remove hosts."""
    if ctx.invoked_subcommand != "run":
        ctx.with_resource(interrupts.raised())
