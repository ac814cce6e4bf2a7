"""A joining host's options are checked together with the settings that its cluster shares."""

from contextlib import closing
from http.client import HTTPConnection

import pytest

from dws.protocol.names import ROSTER_PAGE
from tests.support.launcher.launch import HostCluster
from tests.support.ports import free_port
from tests.support.waiting import WITHIN_S, until

pytestmark = pytest.mark.slow


def is_alive(address: str, port: int) -> bool:
    with closing(HTTPConnection(address, port, timeout=WITHIN_S)) as connection:
        connection.request("GET", "/_dws/livez")
        return connection.getresponse().status == 200


def test_joining_host_accepts_options_that_need_the_clusters_settings(hosts: HostCluster) -> None:
    first, second, port = hosts.new(), hosts.new(), free_port()
    for host in (first, second):
        host.flags += ["--http-bind", host.address]
    first.start("--https", "--redirect-port", -1, "--set", "dead_s=600")
    second.start("--join", first.invite(), "--redirect-port", port, "--set", "down_dead_s=500")
    assert is_alive(second.address, port)


def test_refused_host_starts_once_the_cluster_has_the_setting(hosts: HostCluster) -> None:
    first, second, port = hosts.new(), hosts.new(), free_port()
    for host in (first, second):
        host.flags += ["--http-bind", host.address]
    first.start()
    second.start("--join", first.invite(), "--redirect-port", port, wait=False)
    assert second.process.wait(WITHIN_S)
    assert "--redirect-port requires HTTPS" in second.log
    first.stop()
    first.start("--https", "--redirect-port", -1)
    second.start("--redirect-port", port)
    assert is_alive(second.address, port)


def test_restarted_host_accepts_an_option_that_needs_a_setting_that_it_has_missed(hosts: HostCluster) -> None:
    first, second, port = hosts.new(), hosts.new(), free_port()
    for host in (first, second):
        host.flags += ["--http-bind", host.address]
    second.start("--join", first.start().invite())
    with first.client() as client:
        # The first host needs its own copy of the list of hosts to change a setting alone.
        until(lambda: len(client.stat([ROSTER_PAGE])[0].holders) == 2, "both hosts have the list of hosts")
    second.stop()
    first.stop()
    first.start("--https", "--redirect-port", -1)
    second.start("--redirect-port", port)
    assert is_alive(second.address, port)
