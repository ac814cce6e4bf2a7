"""The roles and the problems of each host."""

from collections.abc import Iterator

from msgspec.structs import replace

from dws.host.overview.snapshot import Snapshot
from dws.host.roster import Host, HostState
from dws.protocol.etcd_states import MemberState
from dws.protocol.messages import ALIVE, AWAY, DRAINING, LEADING


def roles_of(host: Host, seen: Snapshot) -> list[str]:
    """Return the kinds of nodes that the host should run."""
    has_role = {
        "balancer": host.runs_balancer,
        "etcd": host.seat is not None,
        "webserver": bool(host.servers),
        "gateway": seen.should_run_gateway(host),
    }
    return [role for role, has in has_role.items() if has]


def is_leader(host: Host, seen: Snapshot) -> bool:
    if seen.status and not seen.status.balancers:
        return host.runs_balancer and host != seen.roster.successor
    balancer = seen.balancer_of(host)
    return balancer is not None and balancer.state == LEADING


def health_of(host: Host, seen: Snapshot) -> str:
    """Return `healthy`, `degraded`, `unreachable`, `unknown`, `joining` or `leaving`."""
    if host.state is not HostState.ACTIVE:
        return "leaving" if host.state.is_leaving else "joining"
    if host.id not in seen.reports:
        return "unreachable"
    if problems_of(host, seen):
        return "degraded"
    return "healthy" if seen.status else "unknown"


def problems_of(host: Host, seen: Snapshot) -> list[str]:
    """Return what is wrong with a host, as texts that can follow its name and a colon."""
    report = seen.reports.get(host.id)
    if report is None:
        remedy = "repeat its --join" if host.state is HostState.JOINING else "start it"
        text = f"no answer at {host.agent}; {remedy}, or check its firewall and its key file"
        # A removal needs a leader.
        return [f"{text}. If it will not return: dws host remove {host.name}" if seen.status else text]
    stopped = {(node.role, node.name): node.problem for node in report.nodes if node.problem}
    problems = [f"{role} {name}: {problem}" for (role, name), problem in stopped.items()]
    # The agent knows why a node is not running, so the balancer's view would only repeat the effect.
    if not problems and seen.status and host.state is HostState.ACTIVE:
        problems += _seen_by_balancer(host, seen)
    if report.rollout and report.rollout.problem:
        problems.append(report.rollout.problem)
    if seen.status and report.copy_problem:
        problems.append(report.copy_problem)
    if report.keys_fingerprint != seen.keys_fingerprint:
        problems.append(
            "its key file differs from the one used here; `dws keys rotate` on a host gives all the same file"
        )
    return problems


def recovery_advice(seen: Snapshot) -> str:
    """Return what to do if no balancer leads because too many voting hosts are silent, and otherwise ""."""
    voters = [host for host in seen.roster.hosts if host.runs_balancer]
    silent = [host.name for host in voters if host in seen.silent]
    missing = len(voters) // 2 + 1 - (len(voters) - len(silent))
    survivors = [host.name for host in (*voters, *seen.roster.hosts) if host not in seen.silent]
    if seen.status or missing <= 0 or not survivors:
        return ""
    has_moved = any(host.moves for host in seen.roster.hosts)
    renumber = " If they run at new addresses, use `dws host renumber` instead." if has_moved else ""
    needed = " and ".join(silent) if missing == len(silent) else f"{missing} of the hosts {', '.join(silent)}"
    return (
        f"Bring back {needed}, and the cluster resumes by itself. Only if that is impossible, use `dws host"
        f" recover` on {survivors[0]}.{renumber}"
    )


def is_settled(seen: Snapshot) -> bool:
    """Return True if all hosts are healthy and have applied the roster, and no change is under way."""
    return not seen.waiting_for and all(
        health_of(host, seen) == "healthy" and seen.reports[host.id].generation >= seen.roster.generation
        for host in seen.roster.hosts
    )


def without_full_disks(seen: Snapshot) -> Snapshot:
    """Return the snapshot for judging a start. A full disk is no failure of the start."""
    if seen.status is None:
        return seen
    servers = [replace(server, disk_full=False) for server in seen.status.servers]
    return replace(seen, status=replace(seen.status, servers=servers))


def _seen_by_balancer(host: Host, seen: Snapshot) -> Iterator[str]:
    for name in host.servers:
        server = seen.server(name)
        if server is None or server.state not in (ALIVE, DRAINING):
            yield f"web server {name} is {server.state if server else 'not registered'}"
        elif server.disk_full:
            yield f"the disk of {name} is full"
    balancer = seen.balancer_of(host)
    if balancer is not None and balancer.is_preparing:
        yield "its balancer is preparing its catalog"
    elif host.runs_balancer and not is_leader(host, seen) and (balancer is None or balancer.state == AWAY):
        yield "its balancer does not follow the leader"
    if (member := seen.member_of(host)) and member.state != MemberState.HEALTHY:
        yield f"its etcd member is {member.state}"
    if seen.should_run_gateway(host):
        gateway = seen.gateway_of(host)
        if gateway is None or gateway.state != ALIVE:
            yield f"its gateway is {gateway.state if gateway else 'not registered'}"
        elif gateway.trouble:
            yield f"its gateway is unhealthy: {gateway.trouble}"
