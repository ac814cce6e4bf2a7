"""The rules of `dws doctor` for a cluster of hosts."""

from collections.abc import Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from dws.doctor.rules.findings import Finding, notice, problem
from dws.doctor.rules.processes import process_findings
from dws.doctor.rules.repairs import repair_findings
from dws.doctor.rules.space import more_space_remedy
from dws.host.etcd.versions import version_problem
from dws.host.overview.health import problems_of, recovery_advice
from dws.host.overview.snapshot import Snapshot
from dws.host.overview.survival import repair_shortage, survival
from dws.host.roster import VOTERS, Host, HostState

#: The findings about a node that does not run. On a host, the agent restarts it, and not the operator.
_NODE_DOWN: Final = frozenset({"dead", "balancer-away", "front-end-dead", "front-end-stopped"})
#: The findings about a web server that has stopped, until the balancer considers it dead.
_NODE_SILENT: Final = frozenset({"suspect", "not-synced", "not-reached"})
_DRAIN: Final = frozenset({"draining", "drained"})


def host_findings(seen: Snapshot) -> list[Finding]:
    return [*(each for host in seen.roster.hosts for each in _of_host(host, seen)), *_availability(seen)]


def problems_of_hosts(seen: Snapshot) -> list[Finding]:
    """Return the problems of single hosts, which may explain why no balancer answers."""
    return [it for host in seen.roster.hosts for it in _of_host(host, seen) if it.level == "problem"]


def adapted_to_hosts(findings: Iterable[Finding], seen: Snapshot) -> list[Finding]:
    """Return the findings with remedies that work on hosts, and without the effects of a host being down."""
    return [adapted for each in findings if (adapted := _adapted(each, seen))]


def _adapted(finding: Finding, seen: Snapshot) -> Finding | None:
    host = next((it for it in seen.roster.hosts if finding.where in (it.name, *it.servers)), None)
    if host is None:
        return finding
    if host in seen.silent and finding.code in _NODE_DOWN | _NODE_SILENT:
        return None
    if host.state.is_leaving and finding.code in _NODE_DOWN | _DRAIN:
        return replace(finding, next=_follow_removal(host))
    if finding.code not in _NODE_DOWN:
        return finding
    if any(node.problem for node in seen.nodes_of(host) if node.name == finding.where):
        return replace(finding, next=f"solve the problem that the host {host.name} reports")
    if finding.code.startswith("front-end-") and not seen.should_run_gateway(host):
        return finding  # The agent will not start this gateway again, so only forgetting it helps.
    return replace(finding, next=f"{_read_log(host)}, and check the firewalls between the hosts")


def _of_host(host: Host, seen: Snapshot) -> Iterator[Finding]:
    if host.state.is_leaving:
        yield _leaving(host, seen)
    elif host in seen.silent and host.state is HostState.JOINING:
        text = f"has not finished joining, and does not answer at {host.agent}"
        step = f"repeat its --join, or give it up: dws host remove {host.name}"
        yield problem("host-joining", host.name, text, step)
    elif host in seen.silent:
        yield problem("host-down", host.name, f"the host does not answer at {host.agent}", _revive(host))
    elif host.state is HostState.JOINING:
        text = "is joining, but none of its web servers is in sync yet"
        yield problem("host-joining", host.name, text, f"wait; if this persists, {_read_log(host)}")
    if mismatch := version_problem(seen.roster, host):
        text, _, step = mismatch.partition(". ")
        is_needed = host.seat or len(seen.roster.balancers) < VOTERS <= len(seen.roster.hosts)
        yield (problem if is_needed else notice)("etcd-version", host.name, text, step)
    if host not in seen.silent:
        yield from process_findings(host.name, seen.reports[host.id])
        yield from repair_findings(host.name, seen.reports[host.id].repairs)
        if seen.status and (text := seen.reports[host.id].copy_problem):
            yield problem("host-degraded", host.name, text, _read_log(host))
        # The other rules already report what the balancer sees.
        for text in problems_of(host, replace(seen, status=None)):
            if not (mismatch and text.endswith(mismatch)):
                yield problem("host-degraded", host.name, text, _read_log(host))


def _leaving(host: Host, seen: Snapshot) -> Finding:
    """Return a notice about a removal, or a problem if the host is down or its pages cannot move."""
    is_blocked = host in seen.silent or bool(seen.status and seen.status.repair.text)
    text = "is being removed" + (f"; waiting for {seen.waiting_for}" if seen.waiting_for else "")
    return (problem if is_blocked else notice)("host-leaving", host.name, text, _follow_removal(host))


def _availability(seen: Snapshot) -> Iterator[Finding]:
    roster, verdict = seen.roster, survival(seen)
    active = [host for host in roster.hosts if host.state is HostState.ACTIVE]
    if seen.status and len(active) >= VOTERS and (shortage := repair_shortage(seen)):
        text = f"cannot fully repair the loss of a host. {shortage}"
        yield notice("no-room-for-repair", "cluster", text, more_space_remedy(seen.status))
    if len(active) < VOTERS or verdict.survives_any_host:
        return
    text = f"has {len(active)} hosts, but is not highly available. {verdict.sentence}"
    unable = [host.name for host in active if not host.can_vote and not roster.external_peers]
    if len(active) - len(unable) < VOTERS:
        step = f"install etcd on {', '.join(unable)}: apt install etcd-server"
        yield problem("not-highly-available", "cluster", text, step)
    elif seen.waiting_for or len(roster.balancers) < VOTERS:
        step = f"wait for {seen.waiting_for or 'the other balancers'}; `dws host ls` shows the progress"
        yield problem("not-highly-available", "cluster", text, step)
    else:
        step = "solve the other problems, and wait until all pages have their copies"
        if seen.status and not 2 <= seen.status.copies < len(active):
            step = f"set `copies` to at least 2 and at most {len(active) - 1}"
        yield notice("not-highly-available", "cluster", text, step)


def _read_log(host: Host) -> str:
    return f"read the log of `dws host run` on {host.name} (`journalctl -u dws`)"


def _revive(host: Host) -> str:
    return (
        f"start dws on {host.name} (`systemctl start dws`), or check its network and its key file; if it will"
        f" not come back: dws host remove {host.name}"
    )


def _follow_removal(host: Host) -> str:
    return f"to follow the removal, run again: dws host remove {host.name}"


def no_leader_finding(host: Host, seen: Snapshot) -> Finding:
    """Return the finding of a host without a leader, with the causes that the other agents reveal."""
    causes = (f"{it.where}: {it.text}" for it in problems_of_hosts(seen))
    text = "; ".join(["reaches no leading balancer, so uploads and private files are unavailable", *causes])
    return problem("no-leader", host.name, text, recovery_advice(seen) or f"run `dws host ls` on {host.name}")
