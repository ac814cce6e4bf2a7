"""The rules by which a host changes its address. There is no I/O.

The roster cannot be written while the hosts do not find each other, so addresses spread apart from it. Only a
host itself changes its address, and it counts these moves. The address with the highest count is the newest.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from dws.errors import Refused
from dws.host.joining.admission import check_network, port_conflict
from dws.host.link.messages import Location, Locations
from dws.host.roster import Host, Roster


def locations_in(roster: Roster, sender_id: str) -> Locations:
    hosts = tuple(Location(it.id, it.address, it.port, it.moves) for it in roster.hosts)
    return Locations(roster.id, sender_id, hosts)


def host_at(host: Host, location: Location) -> Host:
    return replace(host, address=location.address, port=location.port, moves=location.moves)


def with_locations(roster: Roster, locations: Iterable[Location]) -> Roster:
    """Return the roster with updated host addresses. Outdated locations are ignored."""
    for location in locations:
        if (host := roster.host(location.host_id)) and location.moves > host.moves:
            roster = roster.with_host(host_at(host, location))
    return roster


def moved(roster: Roster, host: Host, address: str, port: int) -> Host:
    """Return the host's entry at this address. Raise Refused if the cluster could not work with it there."""
    target = replace(host, address=address, port=port, moves=host.moves + 1)
    if target.agent == host.agent:
        return host
    for other in roster.without_host(host.id).hosts:
        check_network(target, other)
        # Older versions of etcd accept Raft messages that are meant for another member.
        if other.seat and (conflict := port_conflict(target, other)):
            raise Refused(f"{conflict}. If {other.name} has moved too, another --port is enough")
    return target


def lost_address_error(roster: Roster, host: Host) -> Refused:
    text = (
        f"this machine no longer has the address {host.address}: restore it, or give the new one with --bind"
    )
    return Refused(text + renumber_advice(roster))


def renumber_advice(roster: Roster) -> str:
    """Return a sentence to append to an error about an address, or "" for a lone host."""
    if len(roster.hosts) == 1:
        return ""
    return ". If all hosts have new addresses, start them there, and then run `dws host renumber ADDRESS...`"


def clone_error(original: Host) -> Refused:
    return Refused(
        f"this directory is a copy of the host {original.name}, which is running at {original.balancer}."
        " To move that host here, stop it first. To add a host, use an empty directory and `dws host invite`"
    )
