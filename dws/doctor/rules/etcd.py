"""The `dws doctor` checks for the members of the balancers' etcd, and their summary in `dws status`."""

from collections.abc import Iterator, Sequence

from dws.doctor.rules.findings import Finding, notice, problem
from dws.protocol.etcd_states import FAILED_STATES, MemberState, is_nearly_full
from dws.protocol.messages import EtcdMemberStatus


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
