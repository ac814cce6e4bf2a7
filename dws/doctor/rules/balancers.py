"""The `dws doctor` checks for the balancers and the members of their etcd."""

import shlex
from collections.abc import Iterator, Sequence
from typing import Final

from dws.doctor.rules.findings import Finding, Observations, notice, problem
from dws.errors import Refused
from dws.protocol.etcd_states import FAILED_STATES, MemberState, is_nearly_full
from dws.protocol.limits import BEHIND_ENTRIES
from dws.protocol.messages import AWAY, FOLLOWING, BalancerStatus, ClusterStatus, EtcdMemberStatus


def spare_failures(members: Sequence[EtcdMemberStatus]) -> int:
    """Return how many more members can fail before etcd loses its majority."""
    voters = [each for each in members if not each.is_learner]
    working = sum(each.state not in FAILED_STATES for each in voters)
    return max(working - (len(voters) // 2 + 1), 0)


def etcd_summary(members: Sequence[EtcdMemberStatus]) -> str:
    """Return one line about the members, or "" if the balancer reports none."""
    if not members:
        return ""
    spare = spare_failures(members)
    outlook = f"{spare} can fail" if spare else "one more failure stops the cluster"
    return f"{', '.join(map(_summary, members))}; {outlook}"


def etcd_findings(members: Sequence[EtcdMemberStatus]) -> Iterator[Finding]:
    for each in members:
        yield from _member_findings(each)
    if members and not spare_failures(members):
        yield _no_spare([each for each in members if not each.is_learner])


def _summary(member: EtcdMemberStatus) -> str:
    learner = " (learner)" if member.is_learner else ""
    full = " (nearly full)" if is_nearly_full(member.size_bytes, member.quota_bytes) else ""
    return f"{member.name} {member.state}{learner}{full}"


def _member_findings(member: EtcdMemberStatus) -> Iterator[Finding]:
    subject = f"member {member.name} at {member.endpoint}"
    if member.is_learner:
        text = f"{subject} is a learner without a vote{f': {member.text}' if member.text else ''}"
        remedy = (
            "wait; `dws host ls` shows what its promotion is waiting for"
            if member.is_managed
            else f"once it is running: etcdctl member promote {member.id}"
        )
        yield notice("etcd-learner", "etcd", text, remedy)
    elif member.state == MemberState.DOWN:
        yield problem("etcd-member-down", "etcd", f"{subject} is down: {member.text}", _revive(member))
    elif member.state == MemberState.STUCK:
        yield problem(
            "etcd-member-stuck", "etcd", f"{subject} responds, but serves no requests: {member.text}",
            "check its log, its disk, and that firewalls let the members reach each other's peer ports",
        )  # fmt: skip
    elif member.state == MemberState.UNKNOWN:
        yield notice(
            "etcd-member-unknown", "etcd", f"{subject} cannot be monitored: {member.text}",
            "add its address to the balancers' --peers, or correct its --advertise-client-urls",
        )  # fmt: skip
    if is_nearly_full(member.size_bytes, member.quota_bytes):
        sizes = f"{member.size_bytes >> 20:,} of {member.quota_bytes >> 20:,} MiB"
        remedy = (
            "its host defragments it within a minute; if not, see the reason in `journalctl -u dws` there"
            if member.is_managed
            else f"run `etcdctl --endpoints {member.endpoint} defrag`, or raise its --quota-backend-bytes"
        )
        text = f"{subject} uses {sizes}; the cluster stops when it is full"
        yield problem("etcd-nearly-full", "etcd", text, remedy)


def _revive(member: EtcdMemberStatus) -> str:
    if member.is_managed:
        return (
            "start its host, or see `journalctl -u dws` there; if the host will not come back, find it in"
            " `dws host ls` and run `dws host remove NAME`"
        )
    return (
        "start it, and check that the leading balancer can reach it; if it will not come back, run"
        f" `etcdctl member remove {member.id}` and add a new member"
    )


def _no_spare(voters: Sequence[EtcdMemberStatus]) -> Finding:
    failed = [each.name for each in voters if each.state in FAILED_STATES]
    working = len(voters) - len(failed)
    text = f"has {working} of {len(voters)} voters working: one more failure stops the cluster"
    if failed:
        remedy = f"bring back or replace {', '.join(failed)} before you restart any other member or its host"
        return problem("etcd-no-spare", "etcd", text, remedy)
    how = "dws host invite" if any(each.is_managed for each in voters) else "etcdctl member add"
    return notice("etcd-no-spare", "etcd", text, f"grow to three members on three hosts, with `{how}`")


_REFUSALS: Final = {
    "wrong-cluster": "start the server with the --balancer of its own cluster, or with an empty directory",
    "behind": "the balancer's catalog is outdated: restore the newest copy, or start it with --rebuild",
    "stale": "a server's data directory is used by two processes, or was replaced with an older copy",
    "refused": "the server's name may be taken, or its files belong to no cluster; see the balancer's log",
    "bad-request": "the server advertises an invalid endpoint; check its --advertise and the balancer's log",
}

_EMPTY_CATALOG: Final = (
    "the balancer's catalog is empty: start it with its previous data directory, or with --rebuild to rebuild"
    " the catalog from these servers"
)
_RESTART_CLIENTS: Final = (
    "clients and gateways stay with their first cluster: restart those that should use this cluster"
)
_START_HOSTS: Final = "start the other hosts (see `dws host ls`), or add hosts with `dws host invite`"
#: The reason that appears in the balancer's counter names for messages from another cluster.
_OTHER_CLUSTER: Final = "realm"
FOREIGN_SERVERS: Final = f"refused servers: {_OTHER_CLUSTER}"
#: A rented machine stalls now and then, which needs no action.
_HARMLESS_STALLS_PER_DAY: Final = 10


def balancer_findings(seen: Observations) -> list[Finding]:
    return [*_high_availability(seen), *etcd_findings(seen.later.etcd), *_counters(seen)]


def _high_availability(seen: Observations) -> Iterator[Finding]:
    """Yield findings about several balancers: which of them are missing, and whether failover works."""
    status = seen.later
    if status.log:
        check = "`dws host ls`" if seen.on_hosts else "`etcdctl endpoint health --cluster`"
        yield problem(
            "shared-log", "balancers", f"uploads and lookups are blocked: {status.log}",
            f"check etcd with {check}; the balancers resume automatically once it is healthy",
        )  # fmt: skip
        return  # the leader learns about other balancers only through the shared log
    if seen.relay:
        yield problem(
            "leader-not-reached", "balancers", relay_text(status.balancers, seen.relay),
            f"check that firewalls let this host reach {status.balancers[0].endpoint} and the next two ports",
        )  # fmt: skip
    online = {each.name for each in status.balancers if each.state != AWAY}
    for each in status.balancers:
        if each.is_preparing:
            yield problem(
                "balancer-behind", each.name, "is preparing its catalog, and is not ready to take over",
                "wait before you stop another host; this can take ten minutes per million files",
            )  # fmt: skip
        elif each.state == AWAY:
            yield _away(each, each.name in online, seen)
    before = {each.endpoint: each.behind for each in seen.status.balancers}
    followers = [each for each in status.balancers if each.state == FOLLOWING]
    for each in followers:
        if min(each.behind, before.get(each.endpoint, 0)) > BEHIND_ENTRIES:
            yield problem(
                "balancer-behind", each.name,
                f"is {each.behind:,} log entries behind the leader, and cannot take over until it catches up",
                "wait; if it stays behind, check its log, and give it more CPU or a faster disk",
            )  # fmt: skip
    if status.balancers and not followers:
        leader = status.balancers[0].name
        yield problem(
            "no-standby", "balancers", f"only {leader} is online: if it fails, no balancer can take over",
            _START_HOSTS if seen.on_hosts else "start the other balancers, with the same --peers",
        )  # fmt: skip


def relay_text(balancers: Sequence[BalancerStatus], relay: str, gateway: str = "") -> str:
    """Return a message that the leading balancer is unreachable, naming the one that forwards requests."""
    names = {each.endpoint: each.name for each in balancers}
    via, origin = names.get(relay, relay), gateway or "this host"
    return f"the leader {balancers[0].name} is unreachable from {origin}; requests are relayed through {via}"


def _away(balancer: BalancerStatus, is_name_reused: bool, seen: Observations) -> Finding:
    heard = f"last seen {balancer.heard_age_s:,.0f} s ago"
    is_ambiguous = is_name_reused or any(server.name == balancer.name for server in seen.later.servers)
    forget = f"dws node forget {shlex.quote(balancer.endpoint if is_ambiguous else balancer.name)}"
    if is_name_reused:
        text = f"is online, but no longer at {balancer.endpoint}: {heard}"
        remedy = f"if its address has changed: {forget}; otherwise give each balancer a unique --name"
        return notice("balancer-moved", balancer.name, text, remedy)
    if seen.on_hosts:
        forget = f"dws host remove {shlex.quote(balancer.name)}"
    remedy = f"check that it is running and can reach etcd; if it will not come back: {forget}"
    return problem("balancer-away", balancer.name, f"is offline at {balancer.endpoint}: {heard}", remedy)


def _counters(seen: Observations) -> Iterator[Finding]:
    before, after = seen.status.counters, seen.later.counters
    for name, count in sorted(after.items()):
        kind, colon, what = name.partition(": ")
        rising = count > before.get(name, 0)
        if not colon or not count:
            continue
        if kind == "hello refused":
            yield _refused(what, count, rising, seen.later)
        elif kind in ("refused servers", "refused clients"):
            who = kind.removeprefix("refused ")
            if what == _OTHER_CLUSTER:
                text = f"{count:,} messages from {who} that belong to another cluster were refused"
                remedy = _REFUSALS["wrong-cluster"] if who == "servers" else _RESTART_CLIENTS
                remedy = remedy if seen.later.pages else _EMPTY_CATALOG
                yield _counted("frames-refused", text, remedy, rising)
                continue
            text = f"{count:,} messages from {who} were not valid requests ({what})"
            remedy = f"check for {who} that run another version, are in another cluster, or use a wrong port"
            yield _counted("frames-refused", text, remedy, rising)
        elif kind == "impossible":
            text = f"{count:,} invalid reports from servers were ignored ({what})"
            remedy = "find the servers in the balancer's log, and upgrade or drain them"
            yield _counted("impossible", text, remedy, rising)
    if after.get("catalog disk full"):
        text = "its disk is full, and it refuses writes once the catalog's reserved space runs low"
        remedy = "delete other files on the disk of its data directory (see `du -x`), or enlarge that disk"
        yield problem("disk-full", seen.leader, text, remedy)
    if after.get("archive missing"):
        text = "its catalog has no second copy on its disk, so it could not repair itself after damage"
        remedy = "free 64 MiB more than the catalog's size on that disk; dws then makes the copy by itself"
        yield problem("no-catalog-archive", seen.leader, text, remedy)
    asleep = after.get("heartbeat asleep", 0)
    if asleep > _HARMLESS_STALLS_PER_DAY * max(1.0, seen.later.uptime_s / 86_400):
        text = f"was starved of CPU {asleep:,} times; no server was declared dead because of that"
        yield notice("starved", "balancer", text, "give it more CPU, or run fewer processes on its host")


def _refused(code: str, count: int, rising: bool, status: ClusterStatus) -> Finding:
    remedy = _REFUSALS.get(code, "see the balancer's log for the server and the reason")
    who = [server for server in status.refused if server.code == code]
    pages = sum(server.pages for server in who)
    if pages and not status.pages:
        remedy = _EMPTY_CATALOG
    elif code == Refused.code and who:
        remedy = who[0].text
    names = f" from {', '.join(server.name for server in who)}" if who else " from servers"
    text = f"{count:,} join requests{names} were refused ({code})"
    if pages:
        text += f", offering {pages:,} files"
    return _counted("hello-refused", text, remedy, rising)


def _counted(code: str, text: str, remedy: str, rising: bool) -> Finding:
    """Return a finding about an error counter: a problem if it is still rising, and otherwise a notice."""
    if rising:
        return problem(code, "balancer", f"{text}, and the count is rising", remedy)
    return notice(code, "balancer", f"{text} since the balancer started", remedy)
