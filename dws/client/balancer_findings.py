"""The `dws doctor` checks for balancers: missing or lagging balancers, and peers that the leader rejects."""

import shlex
from collections.abc import Iterator, Sequence
from typing import Final

from dws.client.findings import Finding, Seen, notice, problem
from dws.errors import Refused
from dws.messages import AWAY, FOLLOWING, BalancerStatus, ClusterStatus

#: A follower that lags the leader by more log entries than this is reported: it must catch up before it can
#: lead.
BEHIND_ENTRIES: Final = 1_000

_REFUSALS: Final = {
    "wrong-cluster": "start the server with its own cluster's --balancer, or on an empty directory",
    "behind": "the balancer's catalog is an old copy: restore the newest, or start it with --rebuild",
    "stale": "a server's directory is in use twice, or older than the one that it had before",
    "refused": "another server may have its name, or it brings pages of no cluster; see the balancer's log",
    "bad-request": "what it announces is no endpoint; see its --advertise and the balancer's log",
}

_EMPTY_CATALOG: Final = (
    "the balancer's catalog is empty: start it on the directory that it had before, or make a catalog of what"
    " these servers hold with --rebuild"
)
_CLIENTS_ASTRAY: Final = (
    "clients and gateways keep to the cluster that they began with: restart those that are to use this one"
)
#: The reason that appears in the balancer's counter names for messages from another cluster.
_OTHER_CLUSTER: Final = "realm"
STRANGERS: Final = f"refused servers: {_OTHER_CLUSTER}"


def of_balancers(seen: Seen) -> list[Finding]:
    return [*_several(seen), *_counters(seen)]


def _several(seen: Seen) -> Iterator[Finding]:
    """Yield findings about a cluster with several balancers: which are missing, and whether failover works.
    """
    told = seen.later
    if told.log:
        yield problem(
            "shared-log", "balancers", f"uploads and lookups wait: {told.log}",
            "`etcdctl endpoint health --cluster` shows what is ill there; when that is mended, balancers"
            " go on by themselves",
        )  # fmt: skip
        return  # the leader learns about other balancers only through the shared log
    if seen.relay:
        yield problem(
            "leader-not-reached", "balancers", relay_text(told.balancers, seen.relay),
            f"let this host reach {told.balancers[0].endpoint}, and the two ports after it: see firewalls",
        )  # fmt: skip
    here = {each.name for each in told.balancers if each.state != AWAY}
    for each in told.balancers:
        if each.state == AWAY:
            yield _away(each, each.name in here, told)
    before = {each.endpoint: each.behind for each in seen.status.balancers}
    followers = [each for each in told.balancers if each.state == FOLLOWING]
    for each in followers:
        if min(each.behind, before.get(each.endpoint, 0)) > BEHIND_ENTRIES:
            yield problem(
                "balancer-behind", each.name,
                f"follows, and is {each.behind:,} entries behind: until it has them it cannot lead",
                "wait; if it stays behind, see its log, and give it more CPU or a faster disk",
            )  # fmt: skip
    if told.balancers and not followers:
        leads = told.balancers[0].name
        yield problem(
            "no-standby", "balancers", f"only {leads} is there: if it dies, no other one can lead",
            "start the others, with the same --peers",
        )  # fmt: skip


def relay_text(balancers: Sequence[BalancerStatus], relay: str) -> str:
    """Describe an unreachable leader and the balancer that relays to it. The leader is `balancers[0]`."""
    names = {each.endpoint: each.name for each in balancers}
    way = names.get(relay, relay)
    return f"{balancers[0].name} leads, and cannot be reached from here: asked by way of {way}"


def _away(balancer: BalancerStatus, has_namesake: bool, told: ClusterStatus) -> Finding:
    heard = f"last heard of {balancer.heard_age_s:,.0f} s ago"
    is_ambiguous = has_namesake or any(server.name == balancer.name for server in told.servers)
    forget = f"dws node forget {shlex.quote(balancer.endpoint if is_ambiguous else balancer.name)}"
    if has_namesake:
        text = f"is here, and away from {balancer.endpoint}: {heard}"
        step = f"if it has another address now: {forget}; or give each balancer a --name of its own"
        return notice("balancer-moved", balancer.name, text, step)
    step = f"see whether it runs and reaches etcd; if it will not come back: {forget}"
    return problem("balancer-away", balancer.name, f"is away from {balancer.endpoint}: {heard}", step)


def _counters(seen: Seen) -> Iterator[Finding]:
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
                text = f"{count:,} messages of {who} that belong to another cluster were refused"
                step = _REFUSALS["wrong-cluster"] if who == "servers" else _CLIENTS_ASTRAY
                step = step if seen.later.pages else _EMPTY_CATALOG
                yield _counted("frames-refused", text, step, rising)
                continue
            text = f"{count:,} frames of {who} were no requests ({what})"
            step = f"some {who} speak another version, belong to another cluster, or have the wrong port"
            yield _counted("frames-refused", text, step, rising)
        elif kind == "impossible":
            text = f"servers told {count:,} times of {what}, which was passed over"
            yield _counted("impossible", text, "the balancer's log names them; update or drain them", rising)
    asleep = after.get("heartbeat asleep", 0)
    if asleep:
        text = f"it was without CPU for a while, {asleep:,} times; nobody was declared dead for it"
        yield notice("starved", "balancer", text, "give it more CPU, or fewer neighbours")


def _refused(code: str, count: int, rising: bool, told: ClusterStatus) -> Finding:
    step = _REFUSALS.get(code, "the balancer's log says which server, and why")
    who = [server for server in told.refused if server.code == code]
    bring = sum(server.pages for server in who)
    if bring and not told.pages:
        step = _EMPTY_CATALOG
    elif code == Refused.code and who:
        step = who[0].text
    names = f" of {', '.join(server.name for server in who)}" if who else " of servers"
    text = f"{count:,} hellos{names} were refused ({code})"
    if bring:
        text += f", with {bring:,} pages"
    return _counted("hello-refused", text, step, rising)


def _counted(code: str, text: str, step: str, rising: bool) -> Finding:
    """Return a problem if the counter is still rising, and a notice if the events are all in the past."""
    if rising:
        return problem(code, "balancer", f"{text}, and there are more", step)
    return notice(code, "balancer", f"{text} since its start", step)
