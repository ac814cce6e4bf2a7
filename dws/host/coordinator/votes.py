"""Decides which hosts run a balancer and an etcd member, and how to get there without losing the majority.

A host gains a vote in this order: a seat in the roster, a learner in etcd, its promotion, a balancer. It
gives the vote up in the reverse order. The first balancer moves to etcd only when etcd has three voters, so
until then a failed attempt can be thrown away. With fewer than three hosts, all but one give up their vote,
and the last balancer then continues without etcd.

A *succession* moves the only balancer of a cluster without etcd away from a host that is leaving. The roster
first gives the successor a balancer too, which waits for the catalog. The two hosts then hand the catalog
over by themselves, because the roster cannot be written in between. For the same reason, nothing can cancel a
succession.
"""

from collections import Counter
from typing import Final

from msgspec.structs import replace

from dws.host.coordinator.steps import (
    AddLearner,
    ForgetNode,
    Observation,
    PromoteLearner,
    RemoveMember,
    Save,
    Steps,
    Wait,
)
from dws.host.etcd.member import Member, parse_version, peer_url, version_problem
from dws.host.roster import VOTERS, Host, HostState, Roster, Seat, Succession
from dws.protocol.capacity import is_emptied

ETCD_MAJORITY: Final = "a majority of the etcd members to answer"

#: The recovered roster must outrank any that the lost hosts may have stored and this host never saw.
_GENERATIONS_SKIPPED: Final = 1_000_000


def plan_votes(seen: Observation) -> Steps:
    roster, wanted = seen.roster, _wanted_voters(seen)
    if roster.external_peers:
        yield from _plan_balancers(seen, wanted)
    elif roster.last_voter:
        yield _leave_etcd(seen, roster.last_voter)
    elif roster.uses_etcd:
        yield from _plan_balancers(seen, wanted)
        yield from _plan_members(seen, wanted)
        if gives_up_etcd(roster):
            yield Wait("all hosts but one to give up their vote")
    elif not needs_succession(roster):
        yield from _build_etcd(seen, wanted)
    elif roster.etcd_id:
        yield _discard_etcd(roster)
    else:
        yield from _plan_succession(seen)


def gives_up_etcd(roster: Roster) -> bool:
    """Return True if the cluster still uses its etcd, but has too few hosts to gain anything from it."""
    staying_count = sum(not host.state.is_leaving for host in roster.hosts)
    return roster.uses_etcd and staying_count < VOTERS


def _leave_etcd(seen: Observation, host: Host) -> Save | Wait:
    """Let the last voter continue alone, once no balancer that has missed its removal can replace it.

    Its reservation of the log is final. Hosts that have joined meanwhile therefore get a new etcd.
    """
    if any(each.is_last for each in seen.status.balancers):
        return Save(f"{host.name} continues without etcd", without_etcd(seen.roster))
    return Wait(f"the balancer on {host.name} to reserve the log in etcd")


def _wanted_voters(seen: Observation) -> list[Host]:
    """Return the hosts that should vote. They are in different regions if possible, and change rarely.

    A voter that is down keeps its vote, because only the operator knows that it will not return.
    """
    roster = seen.roster
    candidates = [host for host in roster.hosts if host.state is HostState.ACTIVE and _may_vote(seen, host)]
    if gives_up_etcd(roster):
        return sorted(candidates, key=lambda it: (not it.runs_balancer, not _is_working(seen, it)))[:1]
    unmanaged = seen.live_balancers - {host.balancer.endpoint for host in roster.hosts}
    unmanaged -= seen.former_balancers.keys()
    # An installation that is being converted has balancers outside the roster, and may have more than three.
    count = max(VOTERS - len(unmanaged), 1) if roster.external_peers else VOTERS
    regions: Counter[str] = Counter()
    chosen: list[Host] = []
    while candidates and len(chosen) < count:
        host = min(candidates, key=lambda it: (regions[_region(it)], not it.runs_balancer, not it.seat))
        candidates.remove(host)
        regions[_region(host)] += 1
        chosen.append(host)
    return chosen


def _is_working(seen: Observation, host: Host) -> bool:
    return host.balancer.endpoint in seen.live_balancers and bool(seen.running(host, "etcd"))


def _may_vote(seen: Observation, host: Host) -> bool:
    roster = seen.roster
    if (host.seat and host.seat.is_voter) or (host.runs_balancer and not roster.uses_etcd):
        return True
    is_able = host.id in seen.reports and bool(host.can_vote or roster.external_peers)
    return (host.runs_balancer or is_able) and not version_problem(roster, host)


def _keeps_majority(seen: Observation, without: Member | None = None) -> bool:
    voters = [member for member in seen.members if not member.is_learner and member != without]
    return 2 * sum(voter.is_healthy for voter in voters) > len(voters)


def without_etcd(roster: Roster) -> Roster:
    hosts = tuple(replace(host, seat=None) for host in roster.hosts)
    return replace(roster, hosts=hosts, etcd_id="", etcd_version="", uses_etcd=False)


def _discard_etcd(roster: Roster) -> Save:
    return Save("discarding the unfinished etcd", without_etcd(roster))


def _build_etcd(seen: Observation, wanted: list[Host]) -> Steps:
    roster = seen.roster
    seated = [host for host in roster.hosts if host.seat]
    unusable = [
        it for it in seated if it not in wanted or _has_lost_data(seen, it) or version_problem(roster, it)
    ]
    if any(map(_has_vote, unusable)) or (
        seated and sum(host.state is HostState.ACTIVE for host in roster.hosts) < VOTERS
    ):
        yield _discard_etcd(roster)
    elif sum(it.is_healthy and not it.is_learner for it in seen.members) == VOTERS and all(
        host.seat and host.seat.is_voter for host in seated
    ):
        yield Save("moving the balancer to etcd", replace(roster, uses_etcd=True))
    elif seated:
        yield from _plan_members(seen, wanted)
    elif len(wanted) == VOTERS and wanted[0].can_vote and not version_problem(roster, wanted[0]):
        first = wanted[0]
        name = _seat_id(roster, first)
        seat = Seat(name, f"{name}={peer_url(first)}", is_first=True)
        founded = replace(roster.with_host(replace(first, seat=seat)), etcd_version=first.etcd_version)
        etcd_id = f"{roster.id}-{roster.generation}"
        yield Save(f"starting etcd on {first.name}", replace(founded, etcd_id=etcd_id))
    else:
        yield from _missing_voters(seen)


def _missing_voters(seen: Observation) -> Steps:
    active = [host for host in seen.roster.hosts if host.state is HostState.ACTIVE]
    if len(active) >= VOTERS:
        for host in active:
            if not host.can_vote:
                yield Wait(f"etcd to be installed on {host.name} (apt install etcd-server)")
            elif version_problem(seen.roster, host):
                yield Wait(f"a compatible version of etcd on {host.name}")
            elif host.id not in seen.reports:
                yield Wait(f"{host.name} to answer at {host.agent}")


def _plan_members(seen: Observation, wanted: list[Host]) -> Steps:
    if not _keeps_majority(seen):
        yield Wait(ETCD_MAJORITY)
        return
    seats = {host: host.seat for host in seen.roster.hosts if host.seat}
    if strays := [it for it in seen.members if it not in map(seen.member_of, seats)]:
        yield RemoveMember(f"removing the unknown etcd member {strays[0].peer_url}", strays[0])
        return
    yield from _record_version(seen)
    for host, seat in seats.items():
        yield from _plan_seat(seen, host, seat, wanted)
    # etcd accepts only one learner at a time.
    if all(seat.is_voter for seat in seats.values()):
        if newcomer := next((host for host in wanted if not host.seat), None):
            seat = Seat(_seat_id(seen.roster, newcomer))
            yield _with_seat(seen, newcomer, seat, f"choosing {newcomer.name} as an etcd member")
        elif len(wanted) < VOTERS:
            yield from _missing_voters(seen)


def _record_version(seen: Observation) -> Steps:
    """Follow etcd, which raises its cluster's version when all members run a newer one."""
    versions = [member.version for member in seen.members if member.version or not member.is_learner]
    if (oldest := min(versions, key=parse_version)) not in ("", seen.roster.etcd_version):
        yield Save(f"the oldest etcd member runs {oldest}", replace(seen.roster, etcd_version=oldest))


def _plan_seat(seen: Observation, host: Host, seat: Seat, wanted: list[Host]) -> Steps:
    member = seen.member_of(host)
    if member is None:
        if seat.initial_cluster or host not in wanted:
            yield _with_seat(seen, host, None, f"{host.name} has left etcd")
        else:
            yield AddLearner(f"adding {host.name} to etcd as a learner", peer_url(host))
    elif not (member.is_learner or seat.is_voter):
        yield _with_seat(seen, host, replace(seat, is_voter=True), f"{host.name} votes in etcd")
    elif _must_be_replaced(seen, host, member) or (host not in wanted and not host.runs_balancer):
        if _keeps_majority(seen, without=member):
            yield RemoveMember(f"removing {host.name} from etcd", member)
        else:
            yield Wait(f"the other etcd members to form a majority without {host.name}")
    elif member.peer_url != peer_url(host):
        yield Wait(f"{host.name} to tell etcd its new address")
    elif member.is_learner:
        # A learner that has not started yet must be given exactly the current members.
        members = [(it.seat.id, it) for it in seen.roster.hosts if it.seat and seen.member_of(it)]
        cluster = ",".join(f"{name}={peer_url(it)}" for name, it in members)
        if seat.initial_cluster == cluster:
            yield PromoteLearner(f"promoting {host.name} in etcd", member)
        else:
            seat = replace(seat, initial_cluster=cluster)
            yield _with_seat(seen, host, seat, f"starting etcd on {host.name}")


def _plan_balancers(seen: Observation, wanted: list[Host]) -> Steps:
    roster = seen.roster
    if not seen.live_balancers:
        # The first leader's catalog initializes the shared log, so no empty catalog may compete with it.
        yield Wait("the balancer to move to etcd")
        return
    for endpoint in seen.former_balancers:
        yield ForgetNode(f"forgetting the balancer's former address {endpoint}", endpoint)
    known = {each.endpoint for each in seen.status.balancers}
    for host in roster.hosts:
        if host in wanted:
            if not host.runs_balancer and (roster.external_peers or _has_vote(host)):
                started = roster.with_host(replace(host, runs_balancer=True))
                yield Save(f"starting a balancer on {host.name}", started)
            elif host.runs_balancer and host.balancer.endpoint not in known:
                yield Wait(f"the balancer on {host.name} to start")
        elif host.runs_balancer:
            yield from _retire_balancer(seen, host, wanted)
        elif host.balancer.endpoint in known:
            yield ForgetNode(f"forgetting the balancer on {host.name}", host.balancer.endpoint)


def _retire_balancer(seen: Observation, host: Host, wanted: list[Host]) -> Steps:
    live = seen.live_balancers
    late = [it.name for it in wanted if not (it.runs_balancer and it.balancer.endpoint in live)]
    member = seen.member_of(host)
    # A working voter stays until its successor is ready. A broken one goes first, because etcd accepts no
    # learner while a voter is down.
    is_working = host.balancer.endpoint in live and (member is None or member.is_healthy)
    if len(late) == len(wanted) or (late and is_working):
        yield Wait(f"a balancer on {', '.join(late) or 'another host'} to replace the one on {host.name}")
    else:
        stopped = seen.roster.with_host(replace(host, runs_balancer=False))
        yield Save(f"stopping the balancer on {host.name}", stopped)


def _has_vote(host: Host) -> bool:
    return host.runs_balancer or bool(host.seat and host.seat.is_voter)


def _must_be_replaced(seen: Observation, host: Host, member: Member) -> bool:
    # After a change of its address, etcd would list a learner as a voter (etcd-io/etcd#21694).
    is_moved_learner = member.is_learner and member.peer_url != peer_url(host)
    return is_moved_learner or _has_lost_data(seen, host)


def _has_lost_data(seen: Observation, host: Host) -> bool:
    report = seen.reports.get(host.id)
    return bool(report and host.seat and report.lost_seat == host.seat.id)


def _region(host: Host) -> str:
    return host.place.partition("/")[0]


def _seat_id(roster: Roster, host: Host) -> str:
    return f"{host.name}-{roster.generation}"


def _with_seat(seen: Observation, host: Host, seat: Seat | None, text: str) -> Save:
    return Save(text, seen.roster.with_host(replace(host, seat=seat)))


def recovered(roster: Roster, survivor: Host) -> Roster:
    """Return the roster in which `survivor` runs the only balancer, without any etcd. No host is removed."""
    roster = replace(roster, external_peers="", succession=None)
    roster = roster.with_host(replace(survivor, state=HostState.ACTIVE))
    hosts = tuple(replace(host, runs_balancer=host.id == survivor.id) for host in roster.hosts)
    # The saved roster may list an invitation as open that has been used since.
    return without_etcd(
        replace(roster, generation=roster.generation + _GENERATIONS_SKIPPED, hosts=hosts, invitations=())
    )


def needs_succession(roster: Roster) -> bool:
    """Return True if the only balancer is on a leaving host, or has begun to move."""
    is_leaving = any(host.runs_balancer and host.state.is_leaving for host in roster.hosts)
    return roster.succession is not None or (is_leaving and not (roster.uses_etcd or roster.external_peers))


def _plan_succession(seen: Observation) -> Steps:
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
    successor = next(current, None)
    if successor is None:
        yield Wait(f"a host with a current copy of the catalog to replace the balancer on {host.name}")
    else:
        begun = roster.with_host(replace(successor, runs_balancer=True))
        succession = Succession(successor.id, roster.generation + 1)
        yield Save(f"moving the balancer to {successor.name}", replace(begun, succession=succession))
