"""The coordinator's plan, run against a model of agents, etcd and the balancer."""

import random
import re
from contextlib import nullcontext
from itertools import count, permutations
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from dws.errors import Refused, Stale
from dws.host.coordinator import steps
from dws.host.coordinator.plan import begin_removal, plan
from dws.host.coordinator.votes import recovered
from dws.host.etcd.member import Member, version_problem
from dws.host.moving.rules import moved
from dws.host.report import HostReport, NodeReport
from dws.host.roster import Host, HostState, Roster
from dws.protocol.limits import REBUILD_EPOCH_STEP
from dws.protocol.messages import (
    ALIVE,
    AWAY,
    DEAD,
    DRAINING,
    FOLLOWING,
    JOINING,
    BalancerStatus,
    RefusedServer,
)

ROLES = ("etcd", "balancer", "webserver")


def name_in(url):
    return re.search(r"h\d+", url)[0]


class Cluster:
    """Agents apply the roster late, and etcd refuses what the real one refuses."""

    def __init__(self, first=None, **fields):
        self.numbers = count(1)
        self.roster = Roster(id="r", hosts=(), **fields)
        self.applied, self.rosters = {}, {}
        self.taken_over, self.retired = set(), set()
        self.down, self.lost_seats = set(), set()
        self.servers, self.balancers = {}, set()
        self.etcd_id, self.learners, self.voters, self.started = "", set(), set(), {}
        self.urls, self.names = {}, {}
        self.former_balancers, self.rolled_back = {}, set()
        self.pages_without_copy = 0
        self.last_alone, self.log = "h1", []
        self.join(state=HostState.ACTIVE, runs_balancer=True, **(first or {}))
        self.settle()

    def join(self, **fields):
        name = f"h{next(self.numbers)}"
        fields = {"can_vote": True, "version": "0.8.0", "etcd_version": "3.5.16"} | fields
        host = Host(id=name, name=name, address=name, servers=(name,), **fields)
        self.save(self.roster.with_host(host))

    def grow(self, hosts, **fields):
        for _ in range(hosts):
            self.join(**fields)
        self.settle()
        self.log.clear()
        return self

    def remove(self, name, force=False):
        self.save(begin_removal(self.observe(), self.roster.named(name), force=force))

    def move(self, name):
        host = self.roster.named(name)
        if name in self.balancers:
            self.balancers.remove(name)
            self.former_balancers[host.balancer.endpoint] = name
        self.restart(moved(self.roster, host, f"{name}.at{host.moves}", host.port))

    def install_etcd(self, name, version):
        self.restart(replace(self.roster.named(name), etcd_version=version))

    def restart(self, host):
        self.save(self.roster.with_host(host))
        self.run_agent(host)

    def roll_back(self, name):
        self.lost_seats.add(self.roster.named(name).seat.id)
        self.rolled_back.add(name)

    def save(self, roster):
        if self.roster.uses_etcd and not roster.uses_etcd:
            [last] = [host.name for host in roster.hosts if host.runs_balancer]
            assert self.rosters[last].last_voter, "another balancer could still lead through etcd"
            self.balancers, self.former_balancers = set(), {}
        else:
            assert roster.last_voter or not self.roster.last_voter, "the reservation of the log is final"
        self.roster = replace(roster, generation=self.roster.generation + 1)
        if roster.etcd_id != self.etcd_id:
            self.etcd_id, self.learners, self.voters, self.started = roster.etcd_id, set(), set(), {}

    def run_agent(self, host):
        name, seat = host.name, host.seat
        if name in self.down:
            return
        self.applied[name], self.rosters[name] = host, self.roster
        if host == self.roster.successor and (succession := self.roster.succession) not in self.taken_over:
            [former] = [it.name for it in self.roster.hosts if it.runs_balancer and it != host]
            if former not in self.down and self.rosters[former].succession == succession:
                self.taken_over.add(succession)
                self.retired.add((former, succession))
        if host.state is not HostState.STOPPING:
            new = SimpleNamespace(name=name, number=1, incarnation=1, draining=False, to_move=0)
            new.bytes_free, new.bytes_stored, new.disk_full = 100, 0, False
            self.servers.setdefault(name, new).to_move = 0
        if seat and seat.initial_cluster and self.started.get(name) != seat.id:
            if seat.is_first:
                self.voters.add(name)
                self.urls[name] = steps.peer_url(host)
            listed = {each.partition("-")[0] for each in seat.initial_cluster.split(",")}
            if listed == self.voters | self.learners and self.urls[name] == steps.peer_url(host):
                self.started[name] = self.names[name] = seat.id
        if name in self.voters and self.runs(name, "etcd") and self.has_quorum:
            self.urls[name] = steps.peer_url(host)
        if host.runs_balancer and (self.roster.uses_etcd or self.roster.external_peers):
            assert self.balancers or self.former_balancers or name == self.last_alone, (
                "an empty catalog started the shared log"
            )
            self.balancers.add(name)
        if alone := [it for it in self.applied if self.serves_alone(it)]:
            assert len(alone) == 1, f"two balancers serve: {self.log}"
            self.last_alone = alone[0]

    def serves_alone(self, name):
        roster = self.rosters[name]
        is_alone = self.runs(name, "balancer") and not (roster.uses_etcd or roster.external_peers)
        return is_alone and (name, roster.succession) not in self.retired

    def runs(self, name, role):
        host = self.applied.get(name)
        if host is None or name in self.down or host.state is HostState.STOPPING:
            return False
        if role == "etcd":
            seat = host.seat and host.seat.id
            if version_problem(self.roster, host):
                return False
            return bool(seat) and self.started.get(name) == seat and seat not in self.lost_seats
        roster = self.rosters[name]
        awaits_catalog = roster.successor == host and roster.succession not in self.taken_over
        return (host.runs_balancer and not awaits_catalog) or role == "webserver"

    @property
    def has_quorum(self):
        return 2 * sum(self.runs(name, "etcd") for name in self.voters) > len(self.voters)

    @property
    def is_serving(self):
        has_balancer = any(
            self.runs(name, "balancer") and (name, self.rosters[name].succession) not in self.retired
            for name in self.applied
        )
        return has_balancer and (self.has_quorum or not self.roster.uses_etcd)

    def observe(self):
        for name, server in self.servers.items():
            state = DRAINING if server.draining else ALIVE
            server.state = state if self.runs(name, "webserver") and name not in self.rolled_back else DEAD
        balancers = [
            BalancerStatus(
                name,
                self.roster.named(name).balancer.endpoint,
                FOLLOWING if self.runs(name, "balancer") else AWAY,
                is_last=self.rosters[name].last_voter is not None,
            )
            for name in sorted(self.balancers)
        ]
        balancers += [BalancerStatus(name, at, AWAY) for at, name in self.former_balancers.items()]
        status = SimpleNamespace(
            refused=[RefusedServer(name, 1, Stale.code, "", 0.0) for name in self.rolled_back],
            servers=list(self.servers.values()), balancers=balancers, front_ends=[], epoch=1,
            unavailable_pages=self.pages_without_copy, repair=SimpleNamespace(text="", missing_bytes=0),
            copies=self.roster.copies, bytes_visible=0, kept_bytes=0, own_copies=[], closed="",
        )  # fmt: skip
        reports = {
            name: HostReport(
                host_id=name, version="", generation=self.rosters[name].generation,
                nodes=tuple(NodeReport(it, name) for it in ROLES if self.runs(name, it)),
                lost_seat=host.seat.id if host.seat and host.seat.id in self.lost_seats else "",
            )
            for name, host in self.applied.items() if name not in self.down
        }  # fmt: skip
        members = tuple(map(self.member, sorted(self.voters | self.learners)))
        return steps.Observation(self.roster, status, reports, members if self.has_quorum else ())

    def member(self, name):
        runs = self.runs(name, "etcd")
        version = self.applied[name].etcd_version if runs else ""
        return Member(0, self.names[name], self.urls[name], name in self.learners, runs, False, version)

    def take(self, step):
        """Carry out a step, and return False if it is refused."""
        match step:
            case steps.Save():
                self.save(step.roster)
            case steps.AddLearner() if not self.learners and all(self.runs(it, "etcd") for it in self.voters):
                self.learners.add(name := name_in(step.peer_url))
                self.urls[name], self.names[name] = step.peer_url, ""
                self.started.pop(name, None)
            case steps.PromoteLearner() if step.member.is_healthy:
                self.voters.add(self.learners.pop())
            case steps.RemoveMember():
                (self.learners if step.member.is_learner else self.voters).remove(
                    name_in(step.member.peer_url)
                )
            case steps.DrainServer():
                step.server.draining, step.server.to_move = True, 1
            case steps.ForgetNode(number=1) if step.force or not self.pages_without_copy:
                assert self.servers.pop(step.name).state == DEAD
                self.rolled_back.discard(step.name)
            case steps.ForgetNode() if step.name in self.former_balancers:
                del self.former_balancers[step.name]
            case steps.ForgetNode(number=0):
                name = name_in(step.name)
                if self.runs(name, "balancer"):
                    return False
                self.balancers.remove(name)
            case _:
                return False
        self.log.append(step.text)
        return True

    def coordinate(self):
        if not self.is_serving:
            return False
        has_acted = any(map(self.take, plan(self.observe())))
        assert self.is_serving, f"the last step stopped the cluster: {self.log}"
        return has_acted

    def settle(self):
        """Run until nothing changes, and return what the coordinator still waits for."""
        for _ in range(100):
            for host in self.roster.hosts:
                self.run_agent(host)
            if not self.coordinate():
                return [step.text for step in plan(self.observe())]
        raise AssertionError(f"the plan does not end: {self.log[-10:]}")


def test_second_host_raises_the_copies_and_third_builds_etcd():
    cluster = Cluster().grow(1)
    assert (cluster.roster.copies, cluster.roster.etcd_id) == (2, "")
    cluster.join()
    assert cluster.settle() == []
    assert cluster.log == [
        "h3 has joined", "starting etcd on h1", "h1 votes in etcd",
        "choosing h2 as an etcd member", "adding h2 to etcd as a learner", "starting etcd on h2",
        "promoting h2 in etcd", "h2 votes in etcd",
        "choosing h3 as an etcd member", "adding h3 to etcd as a learner", "starting etcd on h3",
        "promoting h3 in etcd", "h3 votes in etcd",
        "moving the balancer to etcd", "starting a balancer on h2", "starting a balancer on h3",
    ]  # fmt: skip


@pytest.mark.parametrize(("wanted", "hosts", "copies"), [(0, 4, 2), (1, 3, 1), (3, 2, 2), (3, 4, 3)])
def test_copies_rise_to_the_operators_choice(wanted, hosts, copies):
    assert Cluster(wanted_copies=wanted).grow(hosts - 1).roster.copies == copies


def test_dead_host_keeps_its_vote_until_it_is_removed():
    cluster = Cluster().grow(3)
    cluster.down.add("h1")
    assert (cluster.settle(), cluster.log) == ([], [])
    cluster.remove("h1")
    assert cluster.settle() == []
    assert cluster.voters == cluster.balancers == set(cluster.servers) == {"h2", "h3", "h4"}


def test_live_host_votes_until_its_successor_is_ready():
    cluster = Cluster().grow(3)
    cluster.remove("h1")
    cluster.settle()
    order = ["draining h1", "starting a balancer on h4", "stopping the balancer on h1"]
    order += ["removing h1 from etcd", "stopping h1", "forgetting the web server h1", "h1 is removed"]
    assert [text for text in cluster.log if text in order] == order


def roles(cluster):
    """Return what makes clusters of one size alike, whatever their hosts are called."""
    roster = cluster.roster
    hosts = sorted((host.state, host.runs_balancer, bool(host.seat)) for host in roster.hosts)
    etcd = roster.uses_etcd, bool(roster.etcd_id), len(cluster.voters)
    return hosts, roster.copies, roster.succession, etcd


@pytest.mark.parametrize("order", list(permutations(["h1", "h2", "h3"], 2)))
@pytest.mark.parametrize("is_dead", [False, True])
def test_cluster_that_shrinks_and_grows_is_like_one_that_was_founded_at_each_size(order, is_dead):
    cluster = Cluster().grow(2)
    cluster.down |= {order[0]} if is_dead else set()
    for size, name in zip((2, 1), order, strict=True):
        cluster.remove(name)
        assert (cluster.settle(), roles(cluster)) == ([], roles(Cluster().grow(size - 1)))
    for size in (2, 3):
        assert roles(cluster.grow(1)) == roles(Cluster().grow(size - 1))


def test_last_voter_leaves_etcd_only_after_its_reservation_and_even_if_a_host_has_joined():
    cluster = Cluster().grow(2)
    first_etcd = cluster.roster.etcd_id
    cluster.remove("h3")
    while not cluster.roster.last_voter:
        for host in cluster.roster.hosts:
            cluster.run_agent(host)
        cluster.coordinate()
    cluster.join()
    assert "the balancer on h1 to reserve the log in etcd" in [it.text for it in plan(cluster.observe())]
    assert (cluster.settle(), cluster.voters) == ([], {"h1", "h2", "h4"})
    assert cluster.roster.etcd_id != first_etcd


def test_only_balancer_moves_after_the_pages():
    cluster = Cluster({"can_vote": False}).grow(1, can_vote=False)
    cluster.remove("h1")
    assert cluster.settle() == []
    assert cluster.log == [
        "draining h1", "moving the balancer to h2", "the balancer has moved to h2", "stopping h1",
        "forgetting the web server h1", "h1 is removed",
    ]  # fmt: skip


def test_succession_waits_for_a_successor_that_is_down_and_only_a_recovery_ends_it():
    cluster = Cluster().grow(2, can_vote=False)
    cluster.remove("h1")
    while not cluster.roster.succession:
        cluster.run_agent(cluster.roster.named("h1"))
        cluster.coordinate()
    cluster.down.add("h2")
    assert "h2 to take over the catalog" in cluster.settle()
    with pytest.raises(Refused, match=r"the balancer is moving to it.*dws host recover"):
        cluster.remove("h2", force=True)
    after = recovered(cluster.roster, cluster.roster.named("h1"))
    assert (after.succession, after.balancers) == (None, ["tcp://h1:5600"])


@pytest.mark.parametrize(("copies", "lag", "drains"), [(2, 0, False), (1, 1, False), (1, 0, True)])
def test_drain_waits_until_the_balancer_keeps_fewer_copies(copies, lag, drains):
    seen = Cluster().grow(1).observe()
    roster = begin_removal(seen, seen.roster.named("h2"), force=False)
    seen.status.copies = copies
    step = next(plan(replace(seen, roster=replace(roster, generation=roster.generation + lag))))
    assert isinstance(step, steps.DrainServer) is drains


def test_last_host_keeps_one_copy_even_with_two_disks():
    seen = Cluster().grow(1).observe()
    seen.status.servers.append(SimpleNamespace(**vars(seen.status.servers[0]) | {"name": "h1-disk2"}))
    roster = seen.roster.with_host(replace(seen.roster.named("h1"), servers=("h1", "h1-disk2")))
    assert begin_removal(replace(seen, roster=roster), roster.named("h2"), force=False).copies == 1


def test_votes_spread_over_regions():
    cluster = Cluster({"place": "north"}).grow(2, place="north/b").grow(2, place="south")
    cluster.grow(1, place="west")
    assert cluster.voters == cluster.balancers == {"h1", "h4", "h6"}


def test_missing_etcd_program_is_named():
    cluster = Cluster({"can_vote": False}).grow(3)
    assert cluster.settle() == ["etcd to be installed on h1 (apt install etcd-server)"]


@pytest.mark.parametrize("names", [["h1"], ["h1", "h2", "h3"]])
def test_moved_voters_keep_their_members(names):
    cluster = Cluster().grow(2)
    seats = [host.seat for host in cluster.roster.hosts]
    for name in names:
        cluster.move(name)
    assert cluster.settle() == []
    assert [host.seat for host in cluster.roster.hosts] == seats
    assert cluster.urls == {host.name: steps.peer_url(host) for host in cluster.roster.hosts}


def test_learner_that_moves_is_added_again():
    cluster = Cluster().grow(1)
    cluster.join()
    while not cluster.runs("h2", "etcd"):
        cluster.coordinate()
        for host in cluster.roster.hosts:
            cluster.run_agent(host)
    cluster.move("h2")
    assert cluster.settle() == [] and "removing h2 from etcd" in cluster.log


def test_rolled_back_host_is_replaced_only_while_the_others_have_a_majority():
    cluster = Cluster().grow(2)
    cluster.roll_back("h3")
    cluster.down.add("h2")
    assert "removing h3 from etcd" not in cluster.settle()
    cluster.down.clear()
    assert cluster.settle() == []
    assert cluster.runs("h3", "etcd") and cluster.servers["h3"].state == ALIVE


def test_rolled_back_web_server_stays_out_while_its_later_run_may_have_a_last_copy():
    cluster = Cluster().grow(2)
    cluster.roll_back("h3")
    cluster.pages_without_copy = 1
    assert cluster.settle() == ["accepting the older data of the web server h3"]


@pytest.mark.parametrize("version", ["3.3.25", "3.4.23", "3.6.5", "3.7.0"])
def test_host_with_an_incompatible_etcd_gets_no_vote_until_that_changes(version):
    cluster = Cluster().grow(1).grow(1, etcd_version=version)
    assert (cluster.settle(), cluster.voters) == (["a compatible version of etcd on h3"], set())
    cluster.install_etcd("h3", "3.5.30")
    assert (cluster.settle(), len(cluster.voters)) == ([], 3)


def test_etcd_is_upgraded_host_by_host_and_a_downgraded_member_is_not_replaced():
    cluster = Cluster().grow(2)
    for version in ("3.5.30", "3.6.5"):
        for name in ("h1", "h2", "h3"):
            cluster.install_etcd(name, version)
            assert cluster.settle() == [] and cluster.runs(name, "etcd")
    cluster.install_etcd("h3", "3.5.30")
    cluster.settle()
    assert not cluster.runs("h3", "etcd")
    assert cluster.log == ["the oldest etcd member runs 3.5.30", "the oldest etcd member runs 3.6.5"]


def test_operators_etcd_gets_three_balancers_and_no_members():
    cluster = Cluster(external_peers="etcd://x").grow(3, can_vote=False)
    assert (cluster.balancers, cluster.roster.etcd_id) == ({"h1", "h2", "h3"}, "")


@pytest.mark.parametrize(
    ("hosts", "wanted_copies", "down", "name", "reason"),
    [
        (1, 0, "", "h1", "it is the last host"),
        (2, 0, "h2", "h1", "no other host has a live web server"),
        (2, 2, "", "h2", "2 copies need 2 live web servers"),
        (4, 0, "h3", "h2", "lose its majority. First bring back or remove h3"),
    ],
)
def test_unsafe_host_removal_is_refused_even_with_force(hosts, wanted_copies, down, name, reason):
    cluster = Cluster(wanted_copies=wanted_copies).grow(hosts - 1)
    cluster.down.add(down)
    with pytest.raises(Refused, match=reason):
        cluster.remove(name, force=True)


def test_removal_of_a_last_copy_needs_force():
    cluster = Cluster().grow(1)
    cluster.down.add("h2")
    cluster.pages_without_copy = 1
    with pytest.raises(Refused, match="last copy"):
        cluster.remove("h2")
    cluster.remove("h2", force=True)
    assert (cluster.settle(), len(cluster.roster.hosts), cluster.roster.copies) == ([], 1, 1)


@pytest.mark.parametrize(
    ("states", "epoch", "reason"),
    [
        ([ALIVE, ALIVE, JOINING], 2, "last copy"),
        ([ALIVE, JOINING, JOINING], 2, ""),
        ([ALIVE, ALIVE], REBUILD_EPOCH_STEP + 1, "the rebuild of the catalog has missed"),
        ([ALIVE, ALIVE], 2, ""),
    ],
)
def test_removal_considers_a_web_server_that_the_balancer_has_not_seen(states, epoch, reason):
    cluster = Cluster().grow(2)
    cluster.down.add("h3")
    cluster.pages_without_copy = 1
    seen = cluster.observe()
    seen.status.epoch = epoch
    del seen.status.servers[len(states) :]
    for server, state in zip(seen.status.servers, states, strict=True):
        server.state = state
    with pytest.raises(Refused, match=reason) if reason else nullcontext():
        assert begin_removal(seen, seen.roster.named("h3"), force=False).named("h3").state.is_leaving


def disturb(cluster, rng, hosts_max):
    """Make one random change that the cluster is meant to survive."""
    host = rng.choice(cluster.roster.hosts)
    match rng.choice(["join", "join", "remove", "stop", "start", "roll back", "move", "upgrade etcd"]):
        case "join" if len(cluster.roster.hosts) < hosts_max:
            cluster.join(
                place=rng.choice(["", "", "north", "south"]),
                etcd_version=rng.choice(["3.5.16", "3.5.16", "3.5.16", "3.4.23"]),
            )
        case "remove" if cluster.is_serving:
            try:
                cluster.remove(host.name)
            except Refused as error:
                cluster.log.append(str(error))
        case "stop":
            cluster.down.add(host.name)
        case "start":
            cluster.down -= {each.name for each in cluster.roster.hosts}
        case "move" if host.name not in cluster.down:
            cluster.move(host.name)
        case "upgrade etcd":
            cluster.install_etcd(host.name, "3.5.30")
        case "roll back" if host.seat and host.seat.is_voter:
            others = sum(cluster.runs(name, "etcd") for name in cluster.voters - {host.name})
            if 2 * others > len(cluster.voters) or not cluster.roster.uses_etcd:
                cluster.roll_back(host.name)


@pytest.mark.parametrize("hosts_max", [3, 6])
@pytest.mark.parametrize("seed", [*range(25), 392])
def test_overlapping_changes_never_stop_the_cluster_and_always_finish(seed, hosts_max):
    rng, cluster = random.Random(seed), Cluster()
    for _ in range(200):
        if rng.random() < 0.2:
            disturb(cluster, rng, hosts_max)
        cluster.run_agent(rng.choice(cluster.roster.hosts))
        cluster.coordinate()
    cluster.down -= {host.name for host in cluster.roster.hosts}
    for host in cluster.roster.hosts:
        cluster.install_etcd(host.name, "3.5.30")
    assert cluster.settle() == [], cluster.log
    assert not cluster.former_balancers
    assert all(cluster.urls[it.name] == steps.peer_url(it) for it in cluster.roster.hosts if it.seat)
    hosts = cluster.roster.hosts
    assert {host.state for host in hosts} == {HostState.ACTIVE}
    assert set(cluster.servers) == {host.name for host in hosts}
    assert cluster.roster.copies == min(2, len(hosts))
    assert len(cluster.voters) == (3 if len(hosts) > 2 else 0)
    assert cluster.balancers == cluster.voters == {it.name for it in hosts if cluster.runs(it.name, "etcd")}
