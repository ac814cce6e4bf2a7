"""The coordinator's decisions. They depend only on an observation, so any host can continue a change."""

from typing import Final

from msgspec.structs import replace

from dws.errors import Refused, Stale
from dws.host.coordinator.steps import DrainServer, ForgetGateway, ForgetNode, Observation, Save, Steps, Wait
from dws.host.coordinator.votes import needs_succession, plan_votes
from dws.host.roster import Host, HostState, Roster
from dws.protocol.capacity import drain_obstacle, is_emptied, lacks_space_for
from dws.protocol.limits import REBUILD_EPOCH_STEP
from dws.protocol.messages import ALIVE, CONTESTED, DEAD, JOINING, ServerStatus


def begin_removal(seen: Observation, host: Host, *, force: bool, fewer_copies: bool = False) -> Roster:
    """Return the roster in which `host` is leaving. Raise Refused if the cluster cannot do without it."""
    state = host.state if host.state.is_leaving else HostState.LEAVING
    host = replace(host, accepts_fewer_copies=fewer_copies or host.accepts_fewer_copies)
    roster = seen.roster.with_host(replace(host, state=state, is_forced_out=force))
    if not roster.wanted_copies:
        owners = {name: it.id for it in roster.hosts for name in it.servers}
        storing = {owners.get(server.name, server.name) for server in staying_servers(seen, roster)}
        roster = replace(roster, copies=min(roster.copies, len(storing)))
    if reason := _needed_for_votes(seen, roster, host) or _needed_for_pages(seen, roster, host, force):
        raise Refused(f"cannot remove {host.name}: {reason}")
    return roster


def staying_servers(seen: Observation, roster: Roster) -> list[ServerStatus]:
    """Return the web servers that are not being removed, including those that no agent runs."""
    leaving = {name for host in roster.hosts if host.state.is_leaving for name in host.servers}
    return [server for server in seen.status.servers if server.name not in leaving and not server.draining]


def _needed_for_votes(seen: Observation, roster: Roster, host: Host) -> str:
    staying = [it for it in roster.hosts if not it.state.is_leaving]
    if not staying:
        return "it is the last host"
    if roster.succession and roster.succession.host_id == host.id:
        return (
            "the balancer is moving to it. Let that finish or, if this host is lost, use `dws host recover`"
            " on the host that had the balancer"
        )
    if (
        host.runs_balancer
        and not needs_succession(roster)
        and not any(it.runs_balancer and it.balancer.endpoint in seen.live_balancers for it in staying)
    ):
        return "no other host has a working balancer. Try again when `dws host ls` shows no change under way"
    voters = [it for it in staying if it.seat and it.seat.is_voter]
    down = [it.name for it in voters if not seen.running(it, "etcd")]
    if roster.uses_etcd and host.seat and down and 2 * len(down) >= len(voters):
        return f"etcd would lose its majority. First bring back or remove {', '.join(down)}"
    return ""


def _needed_for_pages(seen: Observation, roster: Roster, host: Host, force: bool) -> str:
    states = {server.state for server in seen.servers_of(host)}
    live = sum(server.state == ALIVE for server in staying_servers(seen, roster))
    if not live:
        return "no other host has a live web server"
    if states - {DEAD} and host.id in seen.reports and live < roster.copies:
        return (
            f"{roster.copies} copies need {roster.copies} live web servers, but only {live} would remain."
            " First add a host, lower the setting `copies`, or bring back or remove those that are down"
        )
    # A dead host's copies are gone already, so keeping that host would save no space.
    if host.id in seen.reports and any(it.state != DEAD and not it.draining for it in seen.servers_of(host)):
        staying, fewer_copies = staying_servers(seen, roster), host.accepts_fewer_copies
        if text := drain_obstacle(seen.status, staying, roster.copies, fewer_copies=fewer_copies):
            return text
    return "" if force else _may_have_last_copies(seen, host, states)


def _may_have_last_copies(seen: Observation, host: Host, states: set[str]) -> str:
    remedy = "Bring it back, or accept the loss of these files with --force"
    was_rebuilt = seen.status.epoch >= REBUILD_EPOCH_STEP
    if was_rebuilt and not states and host.state is HostState.ACTIVE:
        return f"it may have files that the rebuild of the catalog has missed. {remedy}"
    # After a start, the balancer counts every server as joining, and knows no copies until they have synced.
    answering = (it for it in seen.roster.hosts if it.id in seen.reports)
    is_synced = all(server.state != JOINING for it in answering for server in seen.servers_of(it))
    if (lost := seen.status.unavailable_pages) and (DEAD in states or (JOINING in states and is_synced)):
        return f"it may have the last copy of files that have no live copy ({lost:,}). {remedy}"
    return ""


def plan_removal(seen: Observation, host: Host) -> Steps:
    """Move a host's pages away, stop it once it has given up its vote too, and then forget its nodes."""
    roster, servers = seen.roster, seen.servers_of(host)
    if host.state is HostState.LEAVING:
        for server in servers:
            yield from _empty(seen, host, server)
        is_empty = all(is_emptied(server) and server.state != DEAD for server in servers)
        if is_empty and not (host.seat or host.runs_balancer):
            yield Save(f"stopping {host.name}", roster.with_host(replace(host, state=HostState.STOPPING)))
    elif any(server.state != DEAD for server in servers):
        yield Wait(f"{host.name} to stop")
    elif servers:
        yield from (_forget(host, server) for server in servers)
    elif all(each.endpoint != host.balancer.endpoint for each in seen.status.balancers):
        if any(each.name == host.name for each in seen.status.front_ends):
            yield ForgetGateway(f"forgetting the gateway on {host.name}", host.name)
        else:
            yield Save(f"{host.name} is removed", roster.without_host(host.id))


def _empty(seen: Observation, host: Host, server: ServerStatus) -> Steps:
    if server.state == DEAD and server.name in seen.running(host, "webserver") and not host.is_forced_out:
        yield Wait(f"the web server {server.name} to reach the balancer")
    elif server.state == DEAD:
        yield _forget(host, server)
    elif not server.draining and _may_want_more_copies(seen):
        yield Wait("the balancer to apply the number of copies")
    elif not server.draining:
        yield DrainServer(f"draining {server.name}", server, host.accepts_fewer_copies)
    elif not is_emptied(server):
        reason = f": {seen.status.repair.text}" if seen.status.repair.text else ""
        yield Wait(f"the files of {server.name} to move ({server.to_move:,} left{reason})")


def _may_want_more_copies(seen: Observation) -> bool:
    """Return True until the balancer knows that the copies have fallen. A drain would make uploads fail."""
    roster = seen.roster
    reports = [seen.reports.get(host.id) for host in roster.hosts if host.runs_balancer]
    is_behind = all(report and report.generation < roster.generation for report in reports)
    return is_behind or seen.status.copies > roster.copies


def _forget(host: Host, server: ServerStatus) -> ForgetNode:
    """Return the step that forgets a dead web server. The balancer refuses it for a page's last copy."""
    text = f"forgetting the web server {server.name}"
    return ForgetNode(text, server.name, server.number, host.is_forced_out)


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
