"""The rules of `dws doctor` for a cluster of hosts, and for the damage that they have repaired."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from dws.doctor.rules.findings import Finding, notice, problem
from dws.doctor.rules.space import more_space_remedy
from dws.host.etcd.member import version_problem
from dws.host.overview.health import (
    SECOND_HOST_REMEDY,
    moving_remedy,
    problems_of,
    recovery_advice,
    repair_shortage,
    stranded_proxies,
    survival,
)
from dws.host.overview.snapshot import Snapshot
from dws.host.report import HostReport, MemoryReport, RepairReport
from dws.host.roster import VOTERS, Host, HostState
from dws.protocol.limits import MIB

#: The findings about a node that does not run. On a host, the agent restarts it, and not the operator.
_NODE_DOWN: Final = frozenset({"dead", "balancer-away", "front-end-dead", "front-end-stopped"})
#: The findings about a web server that has stopped, until the balancer considers it dead.
_NODE_SILENT: Final = frozenset({"suspect", "not-synced", "not-reached"})
_DRAIN: Final = frozenset({"draining", "drained"})

#: Memory is short if less than this share is available, and also less than _AMPLE_BYTES.
_SHORT_SHARE: Final = 0.15
_AMPLE_BYTES: Final = 256 * MIB
_REPEATED_KILLS: Final = 3

REPAIRED: Final = "damage-repaired"
LOSS: Final = "damage-loss"
#: How long a repair raises an alert. The alert ends before the first daily reminder would be sent.
_NEW_S: Final = 3600.0
_LISTED_MAX: Final = 3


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
        text = f"the host does not answer at {host.agent}"
        yield problem("host-down", host.name, text, _revive(host, seen))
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
    roster, verdict = seen.roster, survival(replace(seen, proxies=()))
    active = [host for host in roster.hosts if host.state is HostState.ACTIVE]
    if seen.status and len(active) >= VOTERS and (shortage := repair_shortage(seen)):
        text = f"cannot fully repair the loss of a host. {shortage}"
        yield notice("no-room-for-repair", "cluster", text, more_space_remedy(seen.status))
    for host in active if len(active) >= VOTERS else ():
        if host not in seen.silent and (stranded := stranded_proxies(seen.proxies, roster, host)):
            text = f"{stranded}, so they fail with this host"
            yield notice("proxy-on-one-host", host.name, text, SECOND_HOST_REMEDY)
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
        step = "solve the other problems, and wait until all files have their copies"
        if seen.status and not 2 <= seen.status.copies < len(active):
            step = f"set `copies` to at least 2 and at most {len(active) - 1}"
        yield notice("not-highly-available", "cluster", text, step)


def _read_log(host: Host) -> str:
    return f"read the log of `dws host run` on {host.name} (`journalctl -u dws`)"


def _revive(host: Host, seen: Snapshot) -> str:
    stranded = stranded_proxies(seen.proxies, seen.roster, host, seen.silent)
    proxies = f"; {stranded}, so {moving_remedy(seen.roster, host)}" if stranded else ""
    return (
        f"start dws on {host.name} (`systemctl start dws`), or check its network and its key file; if it will"
        f" not come back: dws host remove {host.name}{proxies}"
    )


def _follow_removal(host: Host) -> str:
    return f"to follow the removal, run again: dws host remove {host.name}"


def no_leader_finding(host: Host, seen: Snapshot) -> Finding:
    """Return the finding of a host without a leader, with the causes that the other agents reveal."""
    causes = (f"{it.where}: {it.text}" for it in problems_of_hosts(seen))
    text = "; ".join(["reaches no leading balancer, so uploads and private files are unavailable", *causes])
    return problem("no-leader", host.name, text, recovery_advice(seen) or f"run `dws host ls` on {host.name}")


def process_findings(host_name: str, report: HostReport) -> Iterator[Finding]:
    """Yield at most one finding about the host's memory, and one about its nodes that keep being killed."""
    memory = report.memory
    if memory and (memory.kills or _is_short(memory)):
        yield problem("memory-low", host_name, _shortage(memory), _more_memory(host_name, memory))
    if killed := [node for node in report.nodes if node.kills >= _REPEATED_KILLS]:
        text = "; ".join(
            f"{it.role} {it.name} was killed {it.kills} times within an hour, most recently by {it.signal}"
            for it in killed
        )
        remedy = (
            f"find the cause on {host_name}: `journalctl -u dws` has the node's last output, and"
            " `journalctl -k` shows crashes and kills for lack of memory"
        )
        if memory and memory.kills:
            remedy = _more_memory(host_name, memory)
        yield problem("node-killed", host_name, text, remedy)


def _is_short(memory: MemoryReport) -> bool:
    return memory.available_bytes < min(_SHORT_SHARE * memory.total_bytes, _AMPLE_BYTES)


def _shortage(memory: MemoryReport) -> str:
    whole = "its limit of" if memory.is_cgroup else "the machine's"
    available_mib, total_mib = memory.available_bytes // MIB, memory.total_bytes // MIB
    text = f"{available_mib:,} MiB of {whole} {total_mib:,} MiB are available"
    if not memory.kills:
        return f"is short of memory: {text}"
    processes = "a process" if memory.kills == 1 else f"{memory.kills} processes"
    return f"ran out of memory: the kernel killed {processes} within an hour; now {text}"


def _more_memory(host_name: str, memory: MemoryReport) -> str:
    if not memory.is_cgroup:
        return f"add memory to {host_name}, or stop other programs; `ps aux --sort=-rss` lists them by size"
    return (
        f"raise the memory limit of the container or service on {host_name}; with systemd:"
        f" systemctl set-property dws MemoryMax={2 * memory.total_bytes // MIB}M"
    )


def repair_findings(host_name: str, repairs: Sequence[RepairReport]) -> Iterator[Finding]:
    """Yield the findings about a host's repairs. Only a new loss is a problem."""
    check = f"if damage recurs, check the disk and the memory of {host_name}: `journalctl -k`"
    new = [it for it in repairs if it.age_s < _NEW_S]
    if losses := [it for it in new if it.lost]:
        remedy = f"restore what was lost from a backup (this becomes a notice after an hour); {check}"
        yield problem(LOSS, host_name, f"could not repair all damage: {_listed(losses)}", remedy)
    if complete := [it for it in new if not it.lost]:
        yield notice(REPAIRED, host_name, f"repaired damage without a loss: {_listed(complete)}", check)
    if earlier := sorted((it for it in repairs if it not in new), key=lambda it: not it.lost):
        yield notice("earlier-damage", host_name, f"had damage in the last month: {_listed(earlier)}", check)


def _listed(repairs: Sequence[RepairReport]) -> str:
    texts = [f"in {it.path}, {it.repaired}" + (f" (lost: {it.lost})" if it.lost else "") for it in repairs]
    return "; ".join(texts[:_LISTED_MAX]) + ("; the log has more" if len(texts) > _LISTED_MAX else "")
