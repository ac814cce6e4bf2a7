"""Moves the only balancer of a cluster without etcd away from a host that is leaving.

The roster first gives the successor a balancer too, which waits for the catalog. The two hosts then hand the
catalog over by themselves, because the roster cannot be written in between. For the same reason, nothing can
cancel a succession.
"""

from msgspec.structs import replace

from dws.host.coordinator.steps import Observation, Save, Steps, Wait
from dws.host.roster import Host, HostState, Roster, Succession
from dws.protocol.capacity import is_emptied


def needs_succession(roster: Roster) -> bool:
    """Return True if the only balancer is on a leaving host, or has begun to move."""
    is_leaving = any(host.runs_balancer and host.state.is_leaving for host in roster.hosts)
    return roster.succession is not None or (is_leaving and not (roster.uses_etcd or roster.external_peers))


def plan_succession(seen: Observation) -> Steps:
    roster = seen.roster
    if roster.succession is None:
        yield from _begin(seen, next(host for host in roster.hosts if host.runs_balancer))
    elif successor := roster.successor:
        report = seen.reports.get(successor.id)
        is_current = report is not None and report.generation >= roster.succession.generation
        if is_current and seen.running(successor, "balancer"):
            hosts = tuple(replace(host, runs_balancer=host == successor) for host in roster.hosts)
            moved = replace(roster, hosts=hosts, succession=None)
            yield Save(f"the balancer has moved to {successor.name}", moved)
        else:
            yield Wait(f"{successor.name} to take over the catalog")


def _begin(seen: Observation, host: Host) -> Steps:
    """Choose a successor. The pages move first, so that a removal can be cancelled for most of its time."""
    roster = seen.roster
    if not all(map(is_emptied, seen.servers_of(host))):
        return
    active = (it for it in roster.hosts if it.state is HostState.ACTIVE and it.id in seen.reports)
    current = (it for it in active if not seen.reports[it.id].copy_problem)
    successor = next(filter(seen.may_lead, current), None)
    if successor is None:
        wanted = "an upgraded host" if seen.status.closed else "a host"
        yield Wait(f"{wanted} with a current copy of the catalog to replace the balancer on {host.name}")
    else:
        begun = roster.with_host(replace(successor, runs_balancer=True))
        succession = Succession(successor.id, roster.generation + 1)
        yield Save(f"moving the balancer to {successor.name}", replace(begun, succession=succession))
