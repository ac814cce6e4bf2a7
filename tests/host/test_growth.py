"""A cluster of real hosts grows and replaces a host, while HTTP clients read and write."""

from contextlib import closing

import pytest
from msgspec.structs import replace

from dws.cli import exits
from dws.host.agent.founding import found
from tests.host.load import Load
from tests.support.launcher.launch import HostCluster

pytestmark = pytest.mark.slow


@pytest.mark.release
def test_cluster_grows_under_load_and_replaces_a_host_without_restarts(hosts: HostCluster) -> None:
    # The first invitation moves this host, as it does with one that listens on 127.0.0.1.
    first = hosts.new()
    roster = found(first.directory)
    first.directory.save_roster(roster.with_host(replace(first.entry, address=f"{hosts.network}.1")))
    gateway = first.start(bind=False).nodes()["gateway"]
    with closing(Load(first)) as load:
        second = hosts.new().start("--join", first.invite("--address", first.address))
        third = hosts.join(first)
        first.wait_until_highly_available()
    print(f"{len(load.written)} pages were written; the longest wait was {load.longest_s:.1f} s")
    assert first.nodes()["gateway"] == gateway

    before, name = (second.nodes(), third.nodes()), first.entry.name
    assert set(before[0]) == {"balancer", "webserver", "gateway", "etcd"}
    first.kill()
    fourth = hosts.join(second)
    second.command("host", "remove", name)
    fourth.wait_until_highly_available()
    assert (second.nodes(), third.nodes()) == before
    with fourth.client() as client:
        assert [client.get(each).decode() for each in load.written] == load.written

    first.start(bind=False, wait=False)
    assert first.process.wait(120) == exits.REMOVED
    assert "this host was removed" in first.log
    assert any(first.directory.webserver.iterdir())
    assert [host.stop() for host in (second, third, fourth)] == [0, 0, 0]
    assert not [host.log for host in hosts.hosts if "Traceback" in host.log]
