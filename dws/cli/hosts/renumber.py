"""`dws host renumber`: let the hosts find each other after all their addresses have changed."""

from typing import Final

import click

from dws.auth.keys import ClusterKeys
from dws.cli import exits, output
from dws.cli.hosts.connection import host_command, saved_host
from dws.cli.session import Session
from dws.host.moving import renumbering
from dws.protocol.addresses import split_list

_TIMEOUT_S: Final = 20.0


@click.command(epilog="\b\nExamples:\n  dws host renumber 10.1.0.11 10.1.0.12 10.1.0.13\n")
@click.argument("addresses", metavar="ADDRESS...", nargs=-1, required=True)
@host_command
def renumber(session: Session, /, addresses: tuple[str, ...]) -> int:
    """Reconnect the hosts after all their addresses have changed.

    First start every host with its new address in --bind. Then run this command once, on any host, with the
    new addresses in any order. Write ADDRESS:PORT for a host whose --port has changed too. No data is lost,
    and the command is safe to repeat.

    A single host that starts at a new address needs no command.
    """
    directory, saved = saved_host(session)
    keys, given = ClusterKeys.load(directory.keys), split_list(",".join(addresses))
    found = renumbering.renumber(saved, given, keys, session.timeout_s or _TIMEOUT_S)
    missing = [host.name for host in saved.hosts if all(each.id != host.id for each in found)]
    hosts = [{"name": host.name, "address": host.address, "port": host.port} for host in found]
    lines = [f"{host.name} is at {host.balancer}." for host in found]
    if missing:
        output.warn(f"no answer from {', '.join(missing)}; repeat this command with all the new addresses")
    else:
        lines.append("The hosts know each other again. `dws host ls` shows when they are healthy.")
    session.print_result({"hosts": hosts, "missing": missing}, "\n".join(lines))
    return exits.FAILED if missing else exits.OK
