"""Joins, reports and key rotation over real sockets, with the roster in memory."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial

import msgspec
import pytest

from dws.auth.keys import ClusterKeys
from dws.errors import DwsError, NotAllowed, Refused, TimedOut, WrongCluster
from dws.host.agent.server import AgentServer
from dws.host.directory import HostDirectory
from dws.host.joining import discovery
from dws.host.joining.admission import HostList
from dws.host.joining.inviting import invite
from dws.host.joining.join import join
from dws.host.joining.network import listening
from dws.host.link.client import ask, fetch_reports, newest_roster
from dws.host.link.key_rotation import distribute
from dws.host.link.messages import GetReport, GetRoster, Locations, ReplaceKeys
from dws.host.logs.collector import LogCollector
from dws.host.report import HostReport
from dws.host.roster import Host, HostState, Roster
from patterns.address import Address

HANG_S = 30
PORT = 15600


class Hosts:
    """Agent servers on loopback addresses of their own. The object is also their roster store."""

    def __init__(self, root, stack):
        self.root, self.stack = root, stack
        self.network = f"127.12.{1 + threading.get_native_id() % 250}"
        self.lock, self.asked = threading.Lock(), threading.Event()
        self.first = Host(
            id="1", name="h1", address=self.address(1), port=PORT, state=HostState.ACTIVE, runs_balancer=True
        )
        self.roster = Roster(id="r", hosts=(self.first,))
        self.directory(1).path.mkdir()
        ClusterKeys.load_or_make(self.directory(1).keys)
        self.balancer = stack.enter_context(ExitStack())
        self.balancer.enter_context(listening(self.first.address, range(PORT, PORT + 3)))
        self.serve(1)

    @property
    def keys(self):
        return ClusterKeys.load(self.directory(1).keys)

    def read(self):
        return self.change(lambda roster: roster)

    def change(self, edit):
        self.asked.set()
        with self.lock:
            self.roster = edit(self.roster)
            return self.roster

    def address(self, number):
        return f"{self.network}.{number}"

    def directory(self, number):
        return HostDirectory(self.root / f"h{number}")

    def serve(self, number):
        host = self.roster.named(f"h{number}")
        report = HostReport(host_id=host.id, version="1", generation=1)
        server = AgentServer(
            self.directory(number), host.agent, lambda: report, lambda: self, lambda told: None,
            LogCollector(),
        )  # fmt: skip
        self.stack.enter_context(closing(server))

    def invite(self):
        return invite(self, time.time() + 600)[0]

    def join(self, number, invitation, **options):
        options = {"name": f"h{number}", "address": self.address(number), "port": PORT} | options
        return join(self.directory(number), invitation.line(), **options)

    def rotate(self, timeout_s=HANG_S):
        rotated = self.keys.rotated(datetime.now(UTC), timedelta(0))
        distribute(self, rotated, self.directory(1).keys, timeout_s)


@pytest.fixture
def hosts(tmp_path):
    with ExitStack() as stack:
        yield Hosts(tmp_path, stack)


def fail(*_arguments):
    raise OSError("the disk failed")


def test_join_fills_the_directory_and_needs_no_cluster_afterwards(hosts):
    invitation, directory = hosts.invite(), hosts.directory(2)
    roster = hosts.join(2, invitation)
    assert ClusterKeys.load(directory.keys) == hosts.keys
    assert directory.roster().host(directory.identity().host_id).name == "h2"
    with hosts.lock:
        assert hosts.join(2, invitation) == roster


@pytest.mark.parametrize(("owner", "step"), [(ClusterKeys, "save"), (HostDirectory, "save_roster")])
def test_interrupted_join_can_be_repeated_only_by_the_same_host(hosts, monkeypatch, owner, step):
    invitation = hosts.invite()
    with monkeypatch.context() as patch:
        patch.setattr(owner, step, fail)
        with pytest.raises(OSError, match="disk failed"):
            hosts.join(2, invitation)
    with pytest.raises(NotAllowed, match="already used by h2"):
        hosts.join(3, invitation)
    assert len(hosts.join(2, invitation).hosts) == 2 and not hosts.directory(3).keys.exists()


@pytest.mark.parametrize("count", [1, 2])
def test_simultaneous_joins_admit_one_host_per_invitation(hosts, count):
    invitations = [hosts.invite() for _ in range(count)]
    with ThreadPoolExecutor() as pool:
        joins = [pool.submit(hosts.join, number, invitations[number % count], name="") for number in (2, 3)]
    assert sum(each.exception() is None for each in joins) == count
    assert len({host.name for host in hosts.roster.hosts}) == 1 + count


def test_refusals_leave_the_invitation_valid(hosts, monkeypatch):
    invitation = hosts.invite()
    for options, message in [
        ({"name": "h1"}, "is taken"),
        ({"name": "a/b"}, "invalid host name"),
        ({"address": hosts.address(1)}, "already in use"),
        ({"address": "", "port": 65530}, "invalid port"),
    ]:
        with pytest.raises(DwsError, match=message):
            hosts.join(2, invitation, **options)
    with monkeypatch.context() as patch:
        patch.setattr("dws.host.joining.join.listening", lambda host, ports: listening(host, ports[:5]))
        with pytest.raises(Refused, match=f"cannot connect to this host at .*:{PORT + 5} "):
            hosts.join(2, invitation)
    hosts.join(3, invitation)


def test_invitation_or_directory_of_another_cluster_is_refused(hosts):
    foreign = replace(hosts.invite(), cluster_key=bytes(range(32)))
    with pytest.raises(WrongCluster, match="invitation is for another cluster"):
        hosts.join(2, foreign)
    with pytest.raises(WrongCluster, match="h1 belongs to another cluster"):
        hosts.join(1, foreign)


def test_join_skips_a_silent_agent_and_names_closed_ports(hosts):
    invitation, silent = hosts.invite(), Address(hosts.address(9), PORT)
    with pytest.raises(TimedOut, match=f"{silent} does not answer"):
        hosts.join(2, replace(invitation, agents=(silent,)), timeout_s=0)
    hosts.join(2, replace(invitation, agents=(silent, *invitation.agents)))
    hosts.balancer.close()
    with pytest.raises(TimedOut, match="cannot connect to the balancer"):
        hosts.join(3, hosts.invite(), timeout_s=0)


def test_agent_reports_while_a_join_waits_for_the_balancer(hosts):
    invitation = hosts.invite()
    hosts.asked.clear()
    with ThreadPoolExecutor() as pool, hosts.lock:
        joining = pool.submit(hosts.join, 2, invitation)
        assert hosts.asked.wait(HANG_S)
        report = fetch_reports([hosts.first], hosts.keys, HANG_S)["1"]
    assert report.keys_fingerprint == hosts.keys.fingerprint() and joining.result()


def test_report_does_not_count_for_another_host_at_the_same_address(hosts):
    assert not fetch_reports([msgspec.structs.replace(hosts.first, id="old")], hosts.keys, HANG_S)


def test_newest_roster_comes_from_an_agents_disk(hosts):
    newer = msgspec.structs.replace(hosts.roster, generation=9)
    hosts.directory(1).save_roster(newer)
    assert newest_roster(hosts.roster, hosts.keys, HANG_S) == newer


def test_agent_refuses_requests_made_with_an_admin_key(hosts):
    admin = hosts.keys.client("admin", datetime.now(UTC))
    for request in (GetReport(), GetRoster(), Locations("r"), ReplaceKeys("1", hosts.keys.text())):
        [reply] = ask({hosts.first.agent: request}, admin.secure, HANG_S).values()
        assert reply.code == NotAllowed.code


def test_rotation_reaches_all_hosts_and_retires_old_keys_and_invitations(hosts):
    hosts.join(2, hosts.invite())
    hosts.serve(2)
    old, invitation = hosts.keys, hosts.invite()
    hosts.rotate()
    assert ClusterKeys.load(hosts.directory(2).keys) == hosts.keys != old
    assert not fetch_reports(hosts.roster.hosts, old, HANG_S)
    with pytest.raises(NotAllowed, match="cancelled"):
        hosts.join(3, invitation)


def test_rotation_is_refused_while_a_host_is_down(hosts):
    hosts.join(2, hosts.invite())
    old = hosts.keys
    with pytest.raises(Refused, match=r"lock out.*h2"):
        hosts.rotate(timeout_s=0.05)
    assert hosts.keys == old


@pytest.mark.parametrize("failing_write", [1, 2])
def test_rotation_that_fails_on_one_host_can_be_repeated(hosts, monkeypatch, failing_write):
    hosts.join(2, hosts.invite())
    hosts.serve(2)
    file, save, writes = hosts.directory(2).keys, ClusterKeys.save, []

    def save_or_fail(keys, path):
        writes.append(path)
        (fail if path == file and writes.count(file) == failing_write else save)(keys, path)

    monkeypatch.setattr(ClusterKeys, "save", save_or_fail)
    with pytest.raises(Refused, match=r"h2: .*disk failed"):
        hosts.rotate()
    hosts.rotate()
    assert ClusterKeys.load(file) == hosts.keys


@pytest.fixture
def listed(hosts):
    """Open the discovery port of the first host, and return the list of a second host."""
    first, secret = hosts.directory(1), "s" * 32
    first.save_roster(hosts.roster)
    with closing(discovery.discovery_server(first, secret, hosts.address(1), PORT, lambda: hosts)):
        yield HostList(hosts.address(2), (hosts.address(1),), secret)


def test_listed_host_joins_again_only_after_its_predecessor_is_removed(hosts, listed, monkeypatch):
    monkeypatch.setattr(discovery, "_ASK_S", HANG_S)
    discover = partial(discovery.discover, hosts=listed, name="h2", bind="", port=PORT, timeout_s=0)
    lost = discover(hosts.directory(2)).named("h2")
    with pytest.raises(TimedOut, match="dws host remove h2"):
        discover(hosts.directory(3))
    hosts.change(lambda roster: roster.without_host(lost.id))
    assert discover(hosts.directory(3)).named("h2").id != lost.id
    assert ClusterKeys.load(hosts.directory(3).keys) == hosts.keys


def test_host_with_another_secret_neither_joins_nor_founds(hosts, listed, monkeypatch):
    monkeypatch.setattr(discovery, "_ASK_S", 0.3)
    mistyped = replace(listed, secret="t" * 32)
    with pytest.raises(TimedOut, match="the same DWS_HOSTS, DWS_CLUSTER_SECRET"):
        discovery.discover(hosts.directory(2), mistyped, name="h2", bind="", port=PORT, timeout_s=0)
    assert len(hosts.roster.hosts) == 1 and not hosts.directory(2).path.exists()
