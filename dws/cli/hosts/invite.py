"""The `dws host invite` command."""

import time

import click

from dws.cli import output
from dws.cli.hosts.connection import host_command, open_roster
from dws.cli.option_groups import examples
from dws.cli.session import Session
from dws.cli.times import seconds_up_to
from dws.host.joining import inviting
from dws.host.joining.admission import VALID_MAX_S
from dws.host.recovery_record import refuse_unfinished_recovery
from dws.protocol.addresses import is_loopback


@examples("""
  dws host invite                        then, on the new host: dws setup --join INVITATION
  dws host invite --address 10.0.0.1     on a first host that has several addresses
""")
@click.command()
@click.option(
    "--expires", "expires_s", type=seconds_up_to(VALID_MAX_S, "7d", least_s=1), default="1h",
    show_default=True, metavar="TIME", help="How long the invitation is valid, such as 10m or 2d.",
)  # fmt: skip
@click.option(
    "--address", default="", metavar="ADDRESS",
    help="Where other hosts reach the first host. By default its only private address, or its only address.",
)  # fmt: skip
@host_command
def invite(session: Session, /, expires_s: float, address: str) -> None:
    """Print an invitation with which another host can join.

    The invitation admits one host, which gets the cluster's key file. Keep it secret until it is used.

    A first host that was started without --bind listens only on 127.0.0.1. Its first invitation makes it
    listen on an address that other hosts can reach.
    """
    expires_at = time.time() + expires_s
    with open_roster(session) as store:
        if directory := session.host_of_keys:
            refuse_unfinished_recovery(directory)
        invitation, moved = inviting.invite(store, expires_at, address)
    if moved:
        output.say(f"{moved.name} now listens on {moved.address}. Clients use {moved.balancer.endpoint}.")
    line, agents = invitation.line(), list(map(str, invitation.agents))
    session.print_result({"schema": 1, "invitation": line, "expires_at": expires_at, "agents": agents}, line)
    output.say(f"This invitation admits one host until {output.time_text(expires_at)}. Keep it secret.")
    if is_loopback(invitation.agents[0].host):
        output.say("The cluster listens on loopback, so the new host must run on this machine:")
        output.say("  dws host run --data DIR --bind 127.0.0.N --join INVITATION")
    else:
        output.say("On the new host, run: /opt/dws/bin/dws setup --join INVITATION")
