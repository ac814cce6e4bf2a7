"""The requests with which agents tell each other where the hosts are."""

from collections.abc import Iterable
from typing import Final

from dws.auth.keys import ClusterKeys
from dws.errors import BadRequest
from dws.host.link.client import as_node, ask
from dws.host.link.messages import Failure, Locations
from dws.host.moving.rules import host_at
from dws.host.roster import Host
from patterns.address import Address

TIMEOUT_S: Final = 2.0


def exchange(
    told: Locations, agents: Iterable[Address], keys: ClusterKeys, timeout_s: float = TIMEOUT_S
) -> tuple[dict[Address, Locations], list[Address]]:
    """Send `told` to the agents. Return what they know, and the agents that are too old to understand it."""
    replies = ask(dict.fromkeys(agents, told), as_node(keys), timeout_s).items()
    known = {at: it for at, it in replies if isinstance(it, Locations) and it.roster_id == told.roster_id}
    return known, [at for at, it in replies if isinstance(it, Failure) and it.code == BadRequest.code]


def is_running_at(host: Host, roster_id: str, keys: ClusterKeys) -> bool:
    """Return True if the host answers at the address in this entry, and regards that address as its own.

    An answer alone proves nothing, because the old and the new address may lead to the same agent.
    """
    known, _ = exchange(Locations(roster_id), [host.agent], keys)
    return any(
        reply.sender_id == location.host_id == host.id and host_at(host, location).agent == host.agent
        for reply in known.values()
        for location in reply.hosts
    )
