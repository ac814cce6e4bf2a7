"""What `dws doctor` says about a cluster of hosts."""

import pytest
from msgspec.structs import replace

from dws.doctor.rules.findings import problem
from dws.doctor.rules.hosts import adapted_to_hosts, host_findings
from dws.host.report import MemoryReport, NodeReport, RepairReport
from dws.host.roster import HostState
from dws.protocol.limits import GIB, MIB
from tests.host.overview.test_overview import cluster, with_proxy


def two_hosts(state=HostState.ACTIVE, answers=True, **report):
    """Return a snapshot in which host b has this state and this report."""
    seen = cluster("ab")
    own = seen.reports.pop("b")
    if answers:
        seen.reports["b"] = replace(own, **report)
    return replace(seen, roster=seen.roster.with_host(replace(seen.roster.named("b"), state=state)))


def three_hosts(copies=2, **fields):
    seen = cluster(copies=copies)
    hosts = tuple(replace(host, **{"can_vote": True} | fields) for host in seen.roster.hosts)
    return replace(seen, roster=replace(seen.roster, hosts=hosts))


def test_healthy_hosts_have_no_findings():
    assert host_findings(two_hosts()) == host_findings(three_hosts()) == []


@pytest.mark.parametrize("memory", [MemoryReport(512 * MIB, 180 * MIB, True), MemoryReport(64 * GIB, GIB)])
def test_enough_memory_and_two_kills_are_no_findings(memory):
    assert host_findings(two_hosts(memory=memory, nodes=(NodeReport("balancer", "b", kills=2),))) == []


@pytest.mark.parametrize(
    ("seen", "kind", "words"),
    [
        (two_hosts(answers=False), "problem host-down", "dws host remove b"),
        (two_hosts(HostState.JOINING, answers=False), "problem host-joining", "repeat its --join"),
        (two_hosts(HostState.JOINING), "problem host-joining", "journalctl -u dws"),
        (two_hosts(HostState.LEAVING, waiting_for="pages"), "notice host-leaving", "waiting for pages"),
        (two_hosts(HostState.LEAVING, answers=False), "problem host-leaving", "dws host remove b"),
        (two_hosts(nodes=(NodeReport("webserver", "b0", "/d is empty"),)), "problem host-degraded", "/d is"),
        (two_hosts(memory=MemoryReport(512 * MIB, 60 * MIB, True)), "problem memory-low", "MemoryMax=1024M"),
        (two_hosts(memory=MemoryReport(GIB, 90 * MIB)), "problem memory-low", "add memory to b"),
        (two_hosts(memory=MemoryReport(GIB, 800 * MIB, kills=1)), "problem memory-low", "killed a process"),
        (two_hosts(nodes=(NodeReport("etcd", "b", "", "", 3, "SIGBUS"),)), "problem node-killed", "SIGBUS"),
        (two_hosts(repairs=(RepairReport("/d", "keys", "", 9),)), "notice damage-repaired", "in /d, keys"),
        (two_hosts(repairs=(RepairReport("/d", "index", "/a", 9),)), "problem damage-loss", "lost: /a"),
        (two_hosts(repairs=(RepairReport("/d", "index", "/a", 4000),)), "notice earlier-damage", "lost: /a"),
        (three_hosts(copies=3), "notice not-highly-available", "at most 2"),
        (with_proxy(three_hosts(), "a"), "notice proxy-on-one-host", "app.test/api"),
        (with_proxy(two_hosts(answers=False), "b"), "problem host-down", "dws proxy move b a"),
    ],
)
def test_each_host_problem_produces_exactly_one_finding(seen, kind, words):
    [found] = host_findings(seen)
    assert f"{found.level} {found.code}" == kind
    assert words in found.text + found.next


def test_removal_whose_pages_cannot_move_is_a_problem():
    seen = two_hosts(HostState.LEAVING)
    seen.status.repair.text = "no server has room"
    assert [each.level for each in host_findings(seen)] == ["problem"]


def test_finding_advises_installing_etcd_if_three_hosts_lack_it():
    seen = three_hosts(can_vote=False)
    seen.status.balancers = seen.status.etcd = []
    [found] = host_findings(seen)
    assert (found.level, found.next) == ("problem", "install etcd on a, b, c: apt install etcd-server")


def test_remedy_for_a_dead_node_depends_on_its_host():
    def remedy(name, seen):
        return adapted_to_hosts([problem("dead", name, "is dead", "unchanged")], seen)[0].next

    assert "journalctl -u dws" in remedy("b0", two_hosts())
    assert remedy("without-a-host", two_hosts()) == "unchanged"


def test_host_that_is_down_is_reported_once_and_not_for_each_node():
    seen = two_hosts(answers=False)
    nodes = [("not-synced", "b0"), ("front-end-dead", "b"), ("damaged", "b0"), ("suspect", "a0")]
    found = [*host_findings(seen), *(problem(code, name, "", "") for code, name in nodes)]
    assert [each.code for each in adapted_to_hosts(found, seen)] == ["host-down", "damaged", "suspect"]


def test_incompatible_etcd_is_explained_in_one_finding():
    seen = three_hosts(etcd_version="3.5.16")
    old = replace(seen.roster.named("c"), etcd_version="3.4.23")
    roster = replace(seen.roster.with_host(old), etcd_id="e", etcd_version="3.5.16")
    [found] = host_findings(replace(seen, roster=roster))
    assert (found.text, found.next) == ("c has etcd 3.4.23, but the cluster needs 3.5", "Upgrade etcd on c")
