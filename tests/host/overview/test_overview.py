"""The health of hosts, and the sentence about the failures that a cluster survives."""

import re
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from dws.host.overview.health import health_of, is_settled, problems_of, recovery_advice, survival
from dws.host.overview.snapshot import Snapshot
from dws.host.report import HostReport, NodeReport
from dws.host.roster import Host, HostState, Roster, Seat
from dws.protocol.messages import BalancerStatus, ClusterStatus, EtcdMemberStatus, FrontEndStatus
from dws.tenancy.records import Proxy, ProxyUpstream


def cluster(names="abc", disks=1, copies=2):
    """Return a snapshot of healthy hosts. If there are at least three, the first three vote."""
    voters = names[:3] if len(names) >= 3 else ""
    status = ClusterStatus(b"", 1, 0, "", copies, 9, 0, [0, 0, 9, 0], 0, 0, 0.0, 0, [], {})
    hosts, reports = [], {}
    for name in names:
        host = Host(
            id=name, name=name, address=name, servers=tuple(f"{name}{disk}" for disk in range(disks)),
            state=HostState.ACTIVE, runs_balancer=name in (voters or "a"),
            seat=Seat(name) if name in voters else None,
        )  # fmt: skip
        hosts.append(host)
        nodes = (NodeReport("gateway", name),)
        reports[name] = HostReport(host_id=name, version="1", generation=1, nodes=nodes)
        status.front_ends.append(FrontEndStatus(name, "gateway", name, "", {}, "1", "alive", 0.0))
        status.servers += [
            SimpleNamespace(
                name=each,
                number=1,
                state="alive",
                place=name,
                bytes_free=1,
                disk_full=False,
                bytes_stored=0,
                draining=False,
            )
            for each in host.servers
        ]
        if host.seat:
            state = "leading" if name == "a" else "following"
            status.balancers.append(BalancerStatus(name, host.balancer.endpoint, state))
            status.etcd.append(EtcdMemberStatus(name, name, str(host.etcd_client), "healthy"))
    return Snapshot(Roster(id="r", hosts=tuple(hosts)), reports, status)


def with_proxy(seen, *owners):
    """Give a snapshot a proxy with one upstream for each owner, which is `HOST` or `GROUP=HOST`."""
    places = (it.rpartition("=") for it in owners)
    upstreams = tuple(ProxyUpstream("http://localhost:1", host, host, group) for group, _, host in places)
    return replace(seen, proxies=[Proxy("app.test", "/api", upstreams)])


def assert_vulnerable(seen, text):
    verdict = survival(seen)
    assert text in verdict.sentence and not verdict.survives_any_host


@pytest.mark.parametrize("disks", [1, 2])
def test_three_healthy_hosts_survive_the_failure_of_any_host(disks):
    seen = cluster(disks=disks)
    assert survival(seen).sentence == "The cluster survives the failure of any one host."
    assert survival(seen).survives_any_host and is_settled(seen)


def test_small_clusters_report_the_impact_of_a_host_failure():
    assert_vulnerable(cluster("a", copies=1), "keeps only one copy")
    assert_vulnerable(cluster("a", disks=2), "any one disk, but the failure of a host can lose data")
    assert_vulnerable(cluster("ab"), "without a the cluster stops (no other balancer is ready)")
    assert_vulnerable(cluster("ab"), "without b uploads stop")
    assert_vulnerable(cluster(copies=3), "without a, b or c uploads stop")


@pytest.mark.parametrize(
    ("nodes", "count", "field", "value", "text", "health"),
    [
        ("etcd", 1, "state", "down", "without a or b the cluster stops (etcd", "degraded"),
        ("etcd", 1, "is_learner", True, "without a or b the cluster stops (etcd", "healthy"),
        ("balancers", 2, "state", "away", "without a the cluster stops", "degraded"),
        ("balancers", 2, "behind", 5000, "without a the cluster stops", "healthy"),
        ("front_ends", 2, "state", "dead", "without a sites and S3 stop", "degraded"),
        ("front_ends", 3, "state", "dead", "already failing: no gateway", "degraded"),
        ("servers", 1, "disk_full", True, "without a or b uploads stop", "degraded"),
        ("servers", 2, "disk_full", True, "already failing: uploads are refused", "degraded"),
    ],
)
def test_failed_nodes_on_running_hosts_make_the_cluster_vulnerable(nodes, count, field, value, text, health):
    seen = cluster()
    for node in getattr(seen.status, nodes)[-count:]:
        setattr(node, field, value)
    assert_vulnerable(seen, text)
    assert health_of(seen.roster.named("c"), seen) == health


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"page_copies": [0, 4, 5, 0]}, "4 files have only one copy"),
        ({"page_copies": [1, 0, 8, 0]}, "1 file has no live copy"),
        ({"etcd": []}, "etcd is unknown"),
        ({"log": "no quorum"}, "cannot use etcd"),
    ],
)
def test_missing_copies_or_unusable_etcd_make_the_cluster_vulnerable(changes, text):
    seen = cluster()
    assert_vulnerable(replace(seen, status=replace(seen.status, **changes)), text)


def test_copies_on_two_disks_of_one_host_do_not_protect_that_host():
    spreading, same_place = cluster(disks=2), cluster(disks=2)
    spreading.status.separation.too_near = 1
    for server in same_place.status.servers:
        server.place = "rack"
    for seen in (spreading, same_place):
        assert_vulnerable(seen, "one host may have all copies")


def test_silent_host_is_a_risk_until_its_copies_are_replaced():
    seen = cluster("abcd")
    del seen.reports["d"]
    assert_vulnerable(seen, "still counts on d")
    seen.status.servers[-1].state = "dead"
    assert survival(seen).sentence == "The cluster survives the failure of any one of the running hosts."
    assert "dws host remove d" in problems_of(seen.roster.named("d"), seen)[0]


def test_operators_etcd_on_one_machine_is_a_single_point_of_failure():
    seen = cluster()
    seen = replace(seen, roster=replace(seen.roster, external_peers="etcd://e"))
    assert survival(seen).survives_any_host
    for port, member in enumerate(seen.status.etcd):
        member.endpoint = f"e:{port}"
    assert_vulnerable(seen, "etcd")


def test_hosts_report_their_problems_without_a_leader():
    seen = replace(cluster(), status=None)
    seen.reports["b"] = replace(seen.reports["b"], keys_fingerprint="other")
    del seen.reports["c"]
    assert [health_of(host, seen) for host in seen.roster.hosts] == ["unknown", "degraded", "unreachable"]
    assert "key file differs" in problems_of(seen.roster.named("b"), seen)[0]
    assert "dws host remove" not in problems_of(seen.roster.named("c"), seen)[0]
    assert_vulnerable(seen, "2 of its 3 hosts answered, but no leader did")


@pytest.mark.parametrize(
    ("names", "silent", "advice"),
    [
        ("abc", "c", ""),
        ("abc", "abc", ""),
        ("abcd", "ab", "Bring back 1 of the hosts a, b, .* on c."),
        ("abcd", "abc", "Bring back 2 of the hosts a, b, c, .* on d."),
        ("ab", "a", "Bring back a, .* on b."),
    ],
)
def test_recovery_is_advised_only_if_a_majority_is_silent(names, silent, advice):
    seen = cluster(names)
    for name in silent:
        del seen.reports[name]
    assert re.fullmatch(advice, recovery_advice(replace(seen, status=None)))
    assert not recovery_advice(seen)


@pytest.mark.parametrize(
    ("owners", "stranded"),
    [
        (["a"], "app.test/api"),
        (["a", "gone"], "app.test/api"),
        (["east=a", "west=b", "west=c"], "app.test/api (group east)"),
        (["a", "b"], ""),
        (["a", ""], ""),
    ],
)
def test_cluster_does_not_survive_the_only_host_of_a_proxy(owners, stranded):
    verdict = survival(with_proxy(cluster(), *owners))
    assert verdict.survives_any_host == (not stranded) == ("--on HOST" not in verdict.sentence)
    assert (f"only a reaches the upstreams of {stranded}." in verdict.sentence) == bool(stranded)
