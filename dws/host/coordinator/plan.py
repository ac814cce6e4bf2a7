"""The coordinator's decisions. They depend only on an observation, so any host can continue a change."""

from typing import Final

from msgspec.structs import replace

from dws.host.coordinator.removal import plan_removal, staying_servers
from dws.host.coordinator.steps import Observation, Save, Steps, Wait
from dws.host.coordinator.votes import plan_votes
from dws.host.roster import Host, HostState
from dws.protocol.messages import ALIVE

_DEFAULT_COPIES: Final = 2


def plan(seen: Observation) -> Steps:
    """Yield the steps that are possible now. After one has succeeded, the others are out of date."""
    for host in seen.roster.hosts:
        if host.state is HostState.JOINING:
            yield from _plan_join(seen, host)
    yield from _plan_copies(seen)
    for host in seen.roster.hosts:
        if host.state.is_leaving:
            yield from plan_removal(seen, host)
    yield from plan_votes(seen)


def _plan_join(seen: Observation, host: Host) -> Steps:
    if _stores_pages(seen, host):
        yield Save(f"{host.name} has joined", seen.roster.with_host(replace(host, state=HostState.ACTIVE)))
    else:
        yield Wait(f"the web server of {host.name} to join")


def _plan_copies(seen: Observation) -> Steps:
    """Raise the copies when there is room for them. Only the operator lowers them, never a failure."""
    roster = seen.roster
    if roster.wanted_copies:
        servers = sum(server.state == ALIVE for server in staying_servers(seen, roster))
        copies = min(roster.wanted_copies, max(roster.copies, servers))
    else:
        hosts = sum(host.state is HostState.ACTIVE and _stores_pages(seen, host) for host in roster.hosts)
        copies = max(roster.copies, min(_DEFAULT_COPIES, hosts))
    if copies != roster.copies:
        yield Save(f"changing the number of copies to {copies}", replace(roster, copies=copies))


def _stores_pages(seen: Observation, host: Host) -> bool:
    return any(server.state == ALIVE for server in seen.servers_of(host))
