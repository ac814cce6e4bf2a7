"""The agent's decisions: which nodes run, what a host publishes, and when it may move."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from dws.errors import ConfigError
from dws.host.agent.options import HostOptions
from dws.host.agent.roster_feed import check_options
from dws.host.agent.wanted import Situation, WantedNode, wanted_nodes
from dws.host.directory import HostDirectory
from dws.host.disks import Disk, DiskState
from dws.host.roster import Host, HostState, Roster, Seat, Succession
from dws.host.shared_settings import with_settings

A = Host(id="1", name="a", address="192.0.2.1", state=HostState.ACTIVE, runs_balancer=True)
B = replace(A, id="2", name="b", address="192.0.2.2")
ALONE = Roster(id="r", hosts=(A,))
PAIR = ALONE.with_host(B)
OPTIONS = HostOptions(nodes={"balancer": {}, "webserver": {}, "gateway": {}})


def nodes(roster: Roster, options: HostOptions = OPTIONS, **facts: bool) -> dict[str, WantedNode]:
    host = roster.host(A.id)
    situation = Situation(
        directory=HostDirectory(Path("/data")), options=options, roster=roster, host=host, bind=host.address,
        disks=[DiskState(Disk("a", Path("/data/webserver"), 5610, 5611))], **facts,
    )  # fmt: skip
    return {node.role: node for node in wanted_nodes(situation)}


def test_growth_only_adds_etcd() -> None:
    voter = replace(A, seat=Seat("s", "s=https://192.0.2.1:5605"))
    grown = nodes(replace(PAIR.with_host(voter), copies=2, etcd_id="e", uses_etcd=True))
    del grown["etcd"]
    assert grown == nodes(ALONE)


def test_move_restarts_every_node_but_the_gateway() -> None:
    moved = nodes(ALONE.with_host(replace(A, address="192.0.2.9")))
    assert [role for role, node in nodes(ALONE).items() if moved[role] == node] == ["gateway"]


def test_stopping_host_runs_nothing() -> None:
    assert not nodes(PAIR.with_host(replace(A, state=HostState.STOPPING)))


def test_only_one_of_several_balancers_may_start_without_its_catalog() -> None:
    assert "--rebuild" in nodes(ALONE, has_lost_catalog=True)["balancer"].problem
    assert not nodes(PAIR, has_lost_catalog=True)["balancer"].problem


def test_no_balancer_starts_without_the_catalog_during_a_succession() -> None:
    assert nodes(replace(PAIR, succession=Succession(A.id, 1)), awaits_catalog=True)["balancer"].problem
    assert nodes(replace(PAIR, succession=Succession(B.id, 1)), has_lost_catalog=True)["balancer"].problem


def test_shared_acme_opens_the_gateway_but_not_its_dashboard() -> None:
    roster = with_settings(ALONE, {"serve.acme": "a@example.org", "serve.acme_ca": "PEM"})
    flags = " ".join(nodes(roster)["gateway"].arguments)
    for expected in ("--bind ::", "--dashboard 127.0.0.1:8080", "--acme-ca /data/acme-ca.pem"):
        assert expected in flags
    assert nodes(with_settings(roster, {"serve.acme_ca": "new"}))["gateway"] != nodes(roster)["gateway"]
    assert nodes(with_settings(roster, {"serve.acme": ""})) == nodes(ALONE)


def test_host_allows_direct_uploads_unless_its_roster_turns_them_off() -> None:
    assert "--set=direct_uploads=true" in nodes(ALONE)["balancer"].arguments
    arguments = nodes(with_settings(ALONE, {"config.direct_uploads": "False"}))["balancer"].arguments
    assert [it for it in arguments if "direct_uploads" in it] == ["--set=direct_uploads=False"]


def test_setting_of_a_newer_version_does_not_stop_the_nodes() -> None:
    assert nodes(with_settings(ALONE, {"config.future_s": "1"})) == nodes(ALONE)


@pytest.mark.parametrize(
    ("roster", "options", "peers", "error"),
    [
        (ALONE, HostOptions(name="other"), "", "cannot be renamed"),
        (replace(PAIR, uses_etcd=True), HostOptions(rebuild=True), "", "single balancer"),
        (replace(PAIR, etcd_id="e"), OPTIONS, "etcd://e:2379", "already has an etcd"),
        (replace(PAIR, external_peers="etcd://e:2379"), OPTIONS, "none", "lead at once"),
    ],
)
def test_options_that_do_not_fit_the_cluster_are_refused(roster, options, peers: str, error: str) -> None:
    changes = {"serve.peers": peers} if peers else {}
    with pytest.raises(ConfigError, match=error):
        check_options(roster, A, options, changes)
    assert with_settings(roster, changes) == roster
