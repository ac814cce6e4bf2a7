"""Nodes and clients that were given one balancer outlive it."""

from collections.abc import Callable

import pytest

from dws.sdk.transport.balancer_watch import FILE_NAME
from dws.supervisor import etcd_members
from tests.cluster.availability.test_directives import direct, start_etcd
from tests.support.launcher.launch import NodeCluster
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not etcd_members.is_installed(), reason="needs etcd")]


def test_servers_and_clients_outlive_their_only_balancer(cluster: Callable[..., NodeCluster]) -> None:
    running = cluster()
    peers = start_etcd(running)
    running.stop("balancer")
    running.add("balancer-2", port=0)
    for name, text in (("balancer", "now the leader"), ("balancer-2", "copied the catalog")):
        direct(running, name, 2, peers)
        running.start(name)
        running.wait_logged(name, text)
    for name in running.webservers:
        until((running.data(name) / FILE_NAME).exists, f"{name} remembers the second balancer")
    with running.client(timeout_s=60) as client:
        client.put({"/before": b"1"})
        running.kill("balancer", "web-1")
        running.start("web-1")
        client.put({"/after": b"2"}, copies=2)
        assert client.leader == running.nodes["balancer-2"].endpoint
        assert client.get("/before") == b"1"
