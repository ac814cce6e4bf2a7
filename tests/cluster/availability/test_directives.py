"""A running balancer follows its directives: other copies, a move to etcd and back, and other members."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Event

import pytest

from dws.errors import DwsError, TimedOut, TryAgain, Unreachable
from dws.host.directory import save_document
from dws.nodes.directives import Directives
from dws.supervisor import etcd_members
from tests.support.launcher.launch import NodeCluster
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not etcd_members.is_installed(), reason="needs etcd")]


def direct(running: NodeCluster, name: str, copies: int, peers: str = "", successor: str = "") -> None:
    file = running.directory / f"{name}.json"
    if not file.exists():
        running.nodes[name].arguments += ["--directives", str(file), "--name", name]
    save_document(file, Directives(copies, peers, successor=successor))


def start_etcd(running: NodeCluster) -> str:
    members = etcd_members.members_in(running.directory, 1)
    running.add("balancer-etcd")
    node = running.nodes["balancer-etcd"]
    node.arguments = [*etcd_members.flags_of(members[0], members), "--data", str(node.data)]
    running.start(node.name)
    return etcd_members.peers_of(members)


def write_until(running: NodeCluster, done: Event) -> dict[str, bytes]:
    pages = {}
    with running.client(timeout_s=60) as client:
        while not done.wait(0.05):
            page = {f"/{len(pages)}": b"%d" % len(pages)}
            client.put(page)
            pages |= page
    return pages


def test_balancer_follows_its_directives_and_loses_no_write(cluster: Callable[..., NodeCluster]) -> None:
    running = cluster()
    peers = start_etcd(running)
    running.stop("balancer")
    running.copy_data("balancer", "balancer-2")
    running.add("balancer-2", port=0)
    direct(running, "balancer", 1)
    running.start("balancer")
    with running.client() as client:
        client.put({"/first": b"first"})
    assert len(running.holders("/first")) == 1

    done = Event()
    with ThreadPoolExecutor() as pool:
        writes = pool.submit(write_until, running, done)
        try:
            direct(running, "balancer", 99)
            running.wait_logged("balancer", "the previous directives stay in force")
            direct(running, "balancer", 2)
            until(lambda: len(running.holders("/first")) == 2, "the old page has its second copy")
            direct(running, "balancer", 2, peers)
            running.wait_logged("balancer", "now the leader")
            direct(running, "balancer", 2, peers.replace("127.0.0.1", "localhost"))
            running.wait_logged("balancer", "the members of etcd have changed")
            assert running.log("balancer").count("reopening") == 1

            # The second balancer's catalog is first one that ran alone, and then one of an earlier log.
            running.wait_alive()
            direct(running, "balancer-2", 2, peers)
            running.start("balancer-2")
            running.wait_logged("balancer-2", "copied the catalog")
            running.kill("balancer-2")
            direct(running, "balancer", 2, "none")
            until(lambda: not running.status().balancers, "the balancer runs alone")
            direct(running, "balancer", 2, f"{peers}/next")
            until(lambda: running.status().balancers, "the balancer has created another log")
            direct(running, "balancer-2", 2, f"{peers}/next")
            running.start("balancer-2")
            until(lambda: running.log("balancer-2").count("copied the catalog") == 2, "a second copy")
        finally:
            done.set()
    assert (running.data("balancer-2") / "catalog.mdb.replaced").exists()
    running.check_all_stored(writes.result())


def test_only_balancer_that_is_killed_as_it_leaves_etcd_loses_no_write(
    cluster: Callable[..., NodeCluster],
) -> None:
    running = cluster()
    peers = start_etcd(running)
    running.stop("balancer")
    direct(running, "balancer", 2, peers)
    running.start("balancer")
    running.wait_logged("balancer", "now the leader")
    acknowledged = {"/first": b"first"}
    with running.client() as client:
        client.put(acknowledged)

    with running.hold_disk("balancer"):
        with running.client() as client, suppress(DwsError):
            client.put({"/late": b"late"}, timeout_s=2)
            acknowledged["/late"] = b"late"
        running.kill("balancer")
    direct(running, "balancer", 2, "none")
    running.start("balancer")
    with running.client() as client:
        assert {name: client.get(name) for name in acknowledged} == acknowledged


def test_balancer_that_starts_with_a_successor_serves_nobody(cluster: Callable[..., NodeCluster]) -> None:
    running = cluster()
    running.stop("balancer")
    direct(running, "balancer", 1, successor=f"tcp://127.0.0.1:{free_port()}")
    running.start("balancer")
    running.wait_logged("balancer", "the balancer is moving to")
    with running.client() as client, pytest.raises((TimedOut, TryAgain, Unreachable)):
        client.put({"/late": b"late"}, timeout_s=2)
