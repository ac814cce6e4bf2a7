"""Introduces hosts to each other after all of them have changed their addresses."""

import time
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from dws.auth.keys import ClusterKeys
from dws.errors import ConfigError, TimedOut, Unreachable
from dws.host.joining.admission import address_error
from dws.host.link.messages import Locations
from dws.host.moving.address_book import exchange
from dws.host.moving.rules import locations_in, with_locations
from dws.host.roster import Host, Roster
from patterns.address import Address, is_ipv6

_POLL_S: Final = 0.5


def renumber(saved: Roster, addresses: Sequence[str], keys: ClusterKeys, timeout_s: float) -> list[Host]:
    """Make the hosts at these addresses and at the saved ones known to each other. Return those that answer.

    Each host states its own address, so a mistyped one changes nothing.
    """
    known = _find(saved, addresses, keys, timeout_s)
    roster = with_locations(saved, (each for reply in known.values() for each in reply.hosts))
    told, deadline = locations_in(roster, ""), time.monotonic() + timeout_s
    while any(_is_behind(reply, roster) for reply in known.values()):
        if time.monotonic() >= deadline:
            raise TimedOut(
                f"the hosts have not accepted the new addresses within {timeout_s:g} s; make sure that no"
                " host still runs at its old address, and see the log of `dws host run`"
            )
        time.sleep(_POLL_S)
        known |= exchange(told, known, keys)
    return [host for host in roster.hosts if any(it.sender_id == host.id for it in known.values())]


def _find(
    saved: Roster, addresses: Sequence[str], keys: ClusterKeys, timeout_s: float
) -> dict[Address, Locations]:
    """Return the agents' replies, once a host has answered at each of the addresses."""
    candidates = {text: _agents_at(text, saved) for text in addresses}
    agents = {host.agent for host in saved.hosts}.union(*candidates.values())
    deadline = time.monotonic() + timeout_s
    while True:
        known = exchange(Locations(saved.id), agents, keys)
        silent = [text for text, tried in candidates.items() if tried.isdisjoint(known)]
        if not silent:
            return known
        if time.monotonic() >= deadline:
            raise Unreachable(
                f"no host of this cluster answers at {', '.join(silent)}, so nothing was changed. Start"
                " each host with its new address in --bind, and check the firewalls"
            )
        time.sleep(_POLL_S)


def _agents_at(text: str, roster: Roster) -> set[Address]:
    """Return where an agent may listen, given ADDRESS or ADDRESS:PORT. Raises ConfigError."""
    if "=" in text:
        raise ConfigError(f"give only the address, as in {text.partition('=')[2]}; each host knows its name")
    try:
        given = Address.parse(text) if ":" in text and not is_ipv6(text) else Address(text, 0)
    except ValueError as invalid:
        raise ConfigError(str(invalid)) from None
    hosts = [replace(host, address=given.host, port=given.port or host.port) for host in roster.hosts]
    if error := address_error(given.host, hosts[0].port):
        raise ConfigError(error)
    return {host.agent for host in hosts}


def _is_behind(reply: Locations, roster: Roster) -> bool:
    return any((host := roster.host(it.host_id)) and host.moves > it.moves for it in reply.hosts)
