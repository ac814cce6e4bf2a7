"""The `dws rebalance` command, which spreads pages evenly over the web servers.

The balancer performs the rebalance, so it continues if the command exits. A restarted balancer forgets the
rebalance, so a waiting command starts it again.
"""

import time
from typing import TYPE_CHECKING, Final

import click

from dws.cli import exits, output
from dws.cli.diagnostics.cluster import rebalance_text
from dws.cli.option_groups import examples
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, client_command
from dws.errors import TimedOut, Unreachable
from dws.protocol.messages import ClusterStatus, RebalanceStatus, to_plain

if TYPE_CHECKING:
    from dws.sdk.client import Client

_POLL_INTERVAL_S: Final = 0.5


@examples("""
  dws rebalance              wait until each server stores about its fair share
  dws rebalance --no-wait    start and return; `dws status` shows the progress
  dws rebalance --stop       stop moving files
""")
@click.command()
@click.option("--stop", is_flag=True, help="Stop a running rebalance.")
@click.option("--no-wait", is_flag=True, help="Return as soon as the rebalance has started.")
@client_command
def rebalance(session: Session, /, stop: bool, no_wait: bool) -> int:
    """Spread files evenly over all web servers.

    Use this after adding servers. Each server's target is the average amount of data, unless keeping copies
    in separate failure domains requires more or less. For example, with two regions, a server that is alone
    in its region stores every file.

    A new copy is created before an old one is deleted. Repairs take priority, and a rebalance uses the same
    limits on concurrent copies. Ctrl-C stops waiting, but the rebalance continues until `dws rebalance
    --stop`.
    """
    with session.client() as client:
        status = client.rebalance(stop=stop)
        if stop or no_wait:
            session.print_result(to_plain(status), "rebalance stopped" if stop else "rebalance started")
            return exits.OK
        try:
            with ProgressBar("rebalance") as bar:
                status = _wait(session, client, bar)
        except KeyboardInterrupt:
            output.say("the rebalance continues; stop it with `dws rebalance --stop`")
            raise
    if not session.json:
        output.data(rebalance_text(status))
    return exits.OK


def _wait(session: Session, client: "Client", bar: ProgressBar) -> RebalanceStatus:
    epoch = 0
    while True:
        try:
            status = client.status()
            if epoch and status.epoch != epoch:
                client.rebalance()
                status = client.status()
        except (Unreachable, TimedOut) as error:
            bar.report(f"still trying: {error}")
            continue
        epoch = status.epoch
        if session.json:
            output.emit_json_line(to_plain(status.rebalance))
        elif status.rebalance.running:
            bar.report(rebalance_text(status.rebalance), status.rebalance.copied, note=_note(status))
        if not status.rebalance.running:
            return status.rebalance
        time.sleep(_POLL_INTERVAL_S)


def _note(status: ClusterStatus) -> str:
    """Return what the progress bar shows after the number of copied pages."""
    to_drop = f"{status.repair.surplus:,} to drop" if status.repair.surplus else ""
    parts = [f"uneven by {status.rebalance.uneven:.0%}", to_drop, status.rebalance.text]
    return ", ".join(filter(None, parts))
