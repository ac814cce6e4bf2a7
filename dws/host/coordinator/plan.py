"""The coordinator's decisions. They depend only on an observation, so any host can continue a change."""

from typing import Final

from msgspec.structs import replace

from dws.errors import Stale
from dws.host.coordinator.removal import plan_removal, staying_servers
from dws.host.coordinator.steps import ForgetNode, Observation, Save, Steps, Wait
from dws.host.coordinator.votes import plan_votes
from dws.host.roster import Host, HostState
from dws.protocol.capacity import lacks_space_for
from dws.protocol.messages import ALIVE, CONTESTED, DEAD

_DEFAULT_COPIES: Final = 2
#: A rejected web server tries again every second.
_STILL_REJECTED_S: Final = 5.0


def plan(seen: Observation) -> Steps:
    """Yield the steps that are possible now. After one has succeeded, the others are out of date."""
    for host in seen.roster.hosts:
        if host.state is HostState.JOINING:
            yield from _plan_join(seen, host)
    yield from _plan_copies(seen)
    for host in seen.roster.hosts:
        # A former address can be recognized only while its host is listed.
        if host.state.is_leaving and host.name not in seen.former_balancers.values():
            yield from plan_removal(seen, host)
    yield from plan_votes(seen)
    yield from _plan_rollbacks(seen)


def _plan_rollbacks(seen: Observation) -> Steps:
    """Forget the later run of a web server that was rolled back, so that it can join with the pages it has.

    The balancer refuses this while the later run is alive, or may have the last copy of a page.
    """
    rejected = {
        it.name for it in seen.status.refused if it.code == Stale.code and it.age_s < _STILL_REJECTED_S
    }
    for host in seen.roster.hosts:
        names = rejected.intersection(seen.running(host, "webserver"))
        for server in seen.servers_of(host):
            # A new server would not continue the operator's drain.
            is_retired = server.draining and not host.state.is_leaving
            if server.name in names and server.state in (DEAD, CONTESTED) and not is_retired:
                text = f"accepting the older data of the web server {server.name}"
                yield ForgetNode(text, server.name, server.number)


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
        if copies > roster.copies and lacks_space_for(copies, staying_servers(seen, roster), seen.status):
            return  # every upload would then need space on the small host
    if copies != roster.copies:
        yield Save(f"changing the number of copies to {copies}", replace(roster, copies=copies))


def _stores_pages(seen: Observation, host: Host) -> bool:
    return any(server.state == ALIVE for server in seen.servers_of(host))
