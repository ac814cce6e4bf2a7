"""The roster with which a cluster continues after it has lost its majority, or its only balancer."""

from typing import Final

from msgspec.structs import replace

from dws.host.coordinator.votes import without_etcd
from dws.host.roster import Host, HostState, Roster

#: The recovered roster must outrank any that the lost hosts may have stored and this host never saw.
_GENERATIONS_SKIPPED: Final = 1_000_000


def recovered(roster: Roster, survivor: Host) -> Roster:
    """Return the roster in which `survivor` runs the only balancer, without any etcd. No host is removed."""
    roster = replace(roster, external_peers="", succession=None)
    roster = roster.with_host(replace(survivor, state=HostState.ACTIVE))
    hosts = tuple(replace(host, runs_balancer=host.id == survivor.id) for host in roster.hosts)
    # The saved roster may list an invitation as open that has been used since.
    return without_etcd(
        replace(roster, generation=roster.generation + _GENERATIONS_SKIPPED, hosts=hosts, invitations=())
    )
