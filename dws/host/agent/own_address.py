"""The choice of a host's address, before any of its nodes starts."""

import logging
from typing import Final

from msgspec.structs import replace

from dws.auth.keys import ClusterKeys
from dws.errors import ConfigError
from dws.host.agent.options import LOOPBACK, HostOptions
from dws.host.directory import HostDirectory
from dws.host.joining.network import address_towards
from dws.host.link.messages import Locations
from dws.host.moving.address_book import TIMEOUT_S, exchange, is_running_at
from dws.host.moving.rules import (
    clone_error,
    host_at,
    lost_address_error,
    moved,
    renumber_advice,
    with_locations,
)
from dws.host.roster import Host, Roster
from dws.supervisor.options import fault_of_port

_log = logging.getLogger("dws.host")

#: A host that stays where it was must not start much later because another one is down.
_ROUTINE_TIMEOUT_S: Final = 0.5


def settle_address(directory: HostDirectory, options: HostOptions, saved: Roster, host: Host) -> Roster:
    """Save and return the roster with the address at which the host runs now. Raise Refused if it cannot."""
    address = options.address or (host.address if _has_address(host.address) else "")
    port = options.port or host.port
    if len(saved.hosts) == 1:
        roster, entry = saved, _settle_alone(saved, host, address, port)
    else:
        roster, entry = _settle_among_others(ClusterKeys.load(directory.keys), saved, host, address, port)
    if entry.agent != host.agent:
        _log.warning("this host moves from %s to %s", host.balancer, entry.balancer)
    if (roster := roster.with_host(entry)) != saved:
        directory.save_roster(roster)
    return roster


def _settle_alone(roster: Roster, host: Host, address: str, port: int) -> Host:
    # With more copies, web servers outside the roster may depend on the address.
    if not address and roster.copies > 1:
        raise lost_address_error(roster, host)
    is_fixed = host.is_address_fixed if address == host.address else bool(address)
    return replace(moved(roster, host, address or LOOPBACK, port), is_address_fixed=is_fixed)


def _settle_among_others(
    keys: ClusterKeys, saved: Roster, host: Host, address: str, port: int
) -> tuple[Roster, Host]:
    """Return the roster with the addresses that the other hosts know, and this host's entry."""
    is_moving = (address, port) != (host.address, host.port)
    agents = {it.agent for it in saved.hosts if is_moving or it != host}
    known = exchange(Locations(saved.id), agents, keys, TIMEOUT_S if is_moving else _ROUTINE_TIMEOUT_S)
    if not (address or known):
        raise lost_address_error(saved, host)
    locations = [location for reply in known.values() for location in reply.hosts]
    # The others know a later address than the saved one if this host was rolled back to a snapshot.
    earlier = {host_at(host, it) for it in locations if it.host_id == host.id}
    address = address or address_towards(next(iter(known)))
    elsewhere = [it for it in earlier if (it.address, it.port) != (address, port)]
    for each in elsewhere:
        # Only a reply from that address can show a running original, and the saved one was just asked.
        if (each.agent in known or each.agent not in agents) and is_running_at(each, saved.id, keys):
            raise clone_error(each)
    if is_moving and not known:
        _log.warning("no other host answers%s", renumber_advice(saved))
    roster = with_locations(saved, locations)
    return roster, moved(roster, max((*elsewhere, *earlier, host), key=lambda it: it.moves), address, port)


def _has_address(host: str) -> bool:
    try:
        return not fault_of_port(host, 0)
    except ConfigError:  # the name no longer resolves
        return False
