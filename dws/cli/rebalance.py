"""The `dws rebalance` command, which spreads pages evenly over the web servers.

The balancer performs the rebalance, so it continues if the command exits. A restarted balancer forgets the
rebalance, so a waiting command starts it again.
"""

import time
from typing import TYPE_CHECKING, Final

import click

from dws.cli import exits, output
from dws.cli.cluster import rebalance_text
from dws.cli.session import Session, client_options, json_option, pass_session
from dws.errors import TimedOut, Unreachable
from dws.messages import RebalanceStatus, to_plain

if TYPE_CHECKING:
    from dws.nodes.client import Client

_EVERY_S: Final = 0.5


@click.command(
    epilog="""\b
Examples:
  dws rebalance              wait until each server holds about its fair share
  dws rebalance --no-wait    only begin; `dws status` shows how far it is
  dws rebalance --stop       leave the pages as they are now
"""
)
@click.option("--stop", is_flag=True, help="End it.")
@click.option("--no-wait", is_flag=True, help="Return as soon as it has begun.")
@json_option
@client_options
@pass_session
def rebalance(session: Session, /, stop: bool, no_wait: bool) -> int:
    """Spread pages evenly over all web servers.

    Use this after adding servers. Each server's target is the average amount of data, unless keeping copies
    in separate failure domains requires more or less. For example, with two regions, a server that is alone
    in its region stores every page.

    A new copy is created before an old one is deleted. Repairs take priority, and a rebalance uses the same
    limits on concurrent copies. Ctrl-C stops waiting, but the rebalance continues until `dws rebalance
    --stop`.
    """
    with session.client() as client:
        told = client.rebalance(stop=stop)
        if stop or no_wait:
            _tell(session, told, "pages are not moved any more" if stop else "pages are being spread")
            return exits.OK
        try:
            _wait(session, client)
        except KeyboardInterrupt:
            output.say("it goes on; `dws rebalance --stop` ends it")
            raise
    return exits.OK


def _wait(session: Session, client: "Client") -> None:
    line = output.StatusLine()
    epoch = 0
    while True:
        try:
            told = client.status()
            if epoch and told.epoch != epoch:
                client.rebalance()
                told = client.status()
        except (Unreachable, TimedOut) as error:
            line.show(f"still trying: {error}")
            continue
        epoch = told.epoch
        if session.json:
            output.emit_json_line(to_plain(told.rebalance))
        elif told.rebalance.running:
            line.show(rebalance_text(told.rebalance))
        if not told.rebalance.running:
            break
        time.sleep(_EVERY_S)
    if not session.json:
        line.clear()
        output.data(rebalance_text(told.rebalance))


def _tell(session: Session, told: RebalanceStatus, text: str) -> None:
    if session.json:
        output.emit_json(to_plain(told))
    else:
        output.data(text)
