"""The coordinator's plan, run against a model of agents, etcd and the balancer."""

import random
from contextlib import nullcontext
from itertools import count
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from dws.errors import Refused
from dws.host.coordinator import steps
from dws.host.coordinator.plan import plan
from dws.host.coordinator.removal import begin_removal
from dws.host.etcd.member import Member
from dws.host.report import HostReport, NodeReport
from dws.host.roster import Host, HostState, Roster
from dws.protocol.limits import REBUILD_EPOCH_STEP
from dws.protocol.messages import ALIVE, AWAY, DEAD, DRAINING, FOLLOWING, JOINING, BalancerStatus


class Cluster:
    """Agents apply the roster late, and etcd refuses what the real one refuses."""

    def __init__(self, first=None, **fields):
        self.numbers = count(1)
        self.roster = Roster(id="r", hosts=(), **fields)
        self.applied = {}
        self.down, self.lost_seats = set(), set()
        self.servers, self.balancers = {}, set()
        self.etcd_id, self.learners, self.voters, self.started = "", set(), set(), {}
        self.pages_without_copy = 0
        self.log = []
        self.join(state=HostState.ACTIVE, runs_balancer=True, **(first or {}))
        self.settle()

    def join(self, **fields):
        name = f"h{next(self.numbers)}"
        host = Host(id=name, name=name, address=name, servers=(name,), **{"can_vote": True} | fields)
        self.save(self.roster.with_host(host))

    def grow(self, hosts, **fields):
        for _ in range(hosts):
            self.join(**fields)
        self.settle()
        self.log.clear()
        return self

    def remove(self, name, force=False):
        self.save(begin_removal(self.observe(), self.roster.named(name), force=force))

    def save(self, roster):
        self.roster = replace(roster, generation=self.roster.generation + 1)
        if roster.etcd_id != self.etcd_id:
            self.etcd_id, self.learners, self.voters, self.started = roster.etcd_id, set(), set(), {}

    def run_agent(self, host):
        name, seat = host.name, host.seat
        if name in self.down:
            return
        self.applied[name] = host
        if host.state is not HostState.STOPPING:
            new = SimpleNamespace(name=name, number=1, incarnation=1, draining=False, to_move=0)
            self.servers.setdefault(name, new).to_move = 0
        if seat and seat.initial_cluster and self.started.get(name) != seat.id:
            self.voters |= {name} if seat.is_first else set()
            listed = {each.partition("-")[0] for each in seat.initial_cluster.split(",")}
            if listed == self.voters | self.learners:
                self.started[name] = seat.id
        if host.runs_balancer and (self.roster.uses_etcd or self.roster.external_peers):
            assert self.balancers or name == "h1", "an empty catalog started the shared log"
            self.balancers.add(name)

    def runs(self, name, role):
        host = self.applied.get(name)
        if host is None or name in self.down or host.state is HostState.STOPPING:
            return False
        if role == "etcd":
            seat = host.seat and host.seat.id
            return bool(seat) and self.started.get(name) == seat and seat not in self.lost_seats
        return host.runs_balancer or role == "webserver"

    @property
    def has_quorum(self):
        return 2 * sum(self.runs(name, "etcd") for name in self.voters) > len(self.voters)

    @property
    def is_serving(self):
        has_balancer = any(self.runs(name, "balancer") for name in self.applied)
        return has_balancer and (self.has_quorum or not self.roster.uses_etcd)

    def observe(self):
        for name, server in self.servers.items():
            state = DRAINING if server.draining else ALIVE
            server.state = state if self.runs(name, "webserver") else DEAD
        balancers = [
            BalancerStatus(name, f"tcp://{name}:5600", FOLLOWING if self.runs(name, "balancer") else AWAY)
            for name in sorted(self.balancers)
        ]
        status = SimpleNamespace(
            servers=list(self.servers.values()), balancers=balancers, front_ends=[], epoch=1,
            page_copies=[self.pages_without_copy], repair=SimpleNamespace(text=""),
        )  # fmt: skip
        reports = {
            name: HostReport(
                host_id=name, version="", generation=0,
                nodes=tuple(NodeReport(it, name) for it in ("etcd", "webserver") if self.runs(name, it)),
                lost_seat=host.seat.id if host.seat and host.seat.id in self.lost_seats else "",
            )
            for name, host in self.applied.items() if name not in self.down
        }  # fmt: skip
        members = tuple(
            Member(0, name, f"https://{name}:5605", name in self.learners, self.runs(name, "etcd"), False)
            for name in sorted(self.voters | self.learners)
        )
        return steps.Observation(self.roster, status, reports, members if self.has_quorum else ())

    def take(self, step):
        """Carry out a step, and return False if it is refused."""
        match step:
            case steps.Save():
                self.save(step.roster)
            case steps.AddLearner() if not self.learners and all(self.runs(it, "etcd") for it in self.voters):
                self.learners.add(step.peer_url.removeprefix("https://").removesuffix(":5605"))
            case steps.PromoteLearner() if step.member.is_healthy:
                self.voters.add(self.learners.pop())
            case steps.RemoveMember():
                (self.learners if step.member.is_learner else self.voters).remove(step.member.name)
            case steps.DrainServer():
                step.server.draining, step.server.to_move = True, 1
            case steps.ForgetNode(number=1) if step.force or not self.pages_without_copy:
                assert self.servers.pop(step.name).state == DEAD
            case steps.ForgetNode(number=0):
                name = step.name.removeprefix("tcp://").removesuffix(":5600")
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


def test_votes_spread_over_regions():
    cluster = Cluster({"place": "north"}).grow(2, place="north/b").grow(2, place="south")
    cluster.grow(1, place="west")
    assert cluster.voters == cluster.balancers == {"h1", "h4", "h6"}


def test_missing_etcd_program_is_named():
    cluster = Cluster({"can_vote": False}).grow(3)
    assert cluster.settle() == ["etcd to be installed on h1 (apt install etcd-server)"]


def test_operators_etcd_gets_three_balancers_and_no_members():
    cluster = Cluster(external_peers="etcd://x").grow(3, can_vote=False)
    assert (cluster.balancers, cluster.roster.etcd_id) == ({"h1", "h2", "h3"}, "")


@pytest.mark.parametrize(
    ("hosts", "wanted_copies", "down", "name", "reason"),
    [
        (1, 0, "", "h1", "it is the last host"),
        (2, 0, "", "h1", "no other host has a working balancer"),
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


def disturb(cluster, rng):
    """Make one random change that the cluster is meant to survive."""
    host = rng.choice(cluster.roster.hosts)
    match rng.choice(["join", "join", "remove", "stop", "start", "lose etcd data"]):
        case "join" if len(cluster.roster.hosts) < 6:
            cluster.join(place=rng.choice(["", "", "north", "south"]))
        case "remove" if cluster.is_serving:
            try:
                cluster.remove(host.name)
            except Refused as error:
                cluster.log.append(str(error))
        case "stop":
            cluster.down.add(host.name)
        case "start":
            cluster.down -= {each.name for each in cluster.roster.hosts}
        case "lose etcd data" if host.seat and host.seat.is_voter:
            others = sum(cluster.runs(name, "etcd") for name in cluster.voters - {host.name})
            if 2 * others > len(cluster.voters) or not cluster.roster.uses_etcd:
                cluster.lost_seats.add(host.seat.id)


@pytest.mark.parametrize("seed", range(40))
def test_overlapping_changes_never_stop_the_cluster_and_always_finish(seed):
    rng, cluster = random.Random(seed), Cluster()
    for _ in range(200):
        if rng.random() < 0.15:
            disturb(cluster, rng)
        cluster.run_agent(rng.choice(cluster.roster.hosts))
        cluster.coordinate()
    cluster.down -= {host.name for host in cluster.roster.hosts}
    assert cluster.settle() == [], cluster.log
    hosts = cluster.roster.hosts
    assert {host.state for host in hosts} == {HostState.ACTIVE}
    assert set(cluster.servers) == {host.name for host in hosts}
    assert cluster.roster.copies == min(2, len(hosts))
    assert len(cluster.voters) == (min(3, len(hosts)) if cluster.roster.uses_etcd or len(hosts) > 2 else 0)
    assert cluster.balancers == cluster.voters == {it.name for it in hosts if cluster.runs(it.name, "etcd")}
