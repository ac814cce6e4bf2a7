"""The requests with which agents tell each other where the hosts are."""

from collections.abc import Iterable
from typing import Final

from dws.auth.keys import ClusterKeys
from dws.host.link.client import as_node, ask
from dws.host.link.messages import Locations
from dws.host.moving.rules import host_at
from dws.host.roster import Host
from patterns.address import Address

TIMEOUT_S: Final = 2.0


def exchange(
    told: Locations, agents: Iterable[Address], keys: ClusterKeys, timeout_s: float = TIMEOUT_S
) -> dict[Address, Locations]:
    """Send `told` to the agents, and return what they know."""
    replies = ask(dict.fromkeys(agents, told), as_node(keys), timeout_s).items()
    return {at: it for at, it in replies if isinstance(it, Locations) and it.roster_id == told.roster_id}


def is_running_at(host: Host, roster_id: str, keys: ClusterKeys) -> bool:
    """Return True if the host answers at the address in this entry, and regards that address as its own.

    An answer alone proves nothing, because the old and the new address may lead to the same agent.
    """
    known = exchange(Locations(roster_id), [host.agent], keys)
    return any(
        reply.sender_id == location.host_id == host.id and host_at(host, location).agent == host.agent
        for reply in known.values()
        for location in reply.hosts
    )
