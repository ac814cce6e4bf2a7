"""A rebuild with real processes: a server killed after its hello is named, left out, and loses nothing."""

from collections.abc import Callable

import pytest

from dws import __version__
from dws.errors import NotFound, Refused
from dws.protocol.messages import Hello
from tests.cluster.actions import rebuild_catalog
from tests.support.launcher.launch import NodeCluster
from tests.support.launcher.wire import Wire
from tests.support.waiting import until

pytestmark = pytest.mark.slow

Make = Callable[..., NodeCluster]

PAGES = {f"/{number}": bytes([number]) * 1000 for number in range(20)}
LONE = {f"/lone/{number}": bytes([number]) * 1000 for number in range(30)}


def hello_of(running: NodeCluster, name: str) -> Hello:
    """The hello that a server said before it was killed."""
    identity = running.identity(name)
    endpoint = running.nodes[name].endpoint
    return Hello(
        identity.server, name, identity.incarnation, endpoint, endpoint, "", identity.cluster,
        identity.start_epoch, identity.start_nonce, identity.decision, 1, 1, 0, 0, dws_version=__version__,
    )  # fmt: skip


def test_server_missed_by_a_rebuild_has_its_pages_merged_when_it_returns(cluster: Make) -> None:
    # It says for whom it waits after 5 s, and is not over before it has heard the hello below.
    running = cluster(webservers=3, garbage_s=0.3, rebuild_quiet_s=6.0, rebuild_absent_s=8.0)
    with running.client() as client:
        client.put(PAGES)
        for name, body in LONE.items():
            client.put({name: body}, copies=1)
        stats = [stat for stat in client.stat(LONE) if stat is not None]
    # Whoever was slow to answer is spared for a moment, so any of them may have none.
    victim = stats[0].holders[0].name
    others = sorted(set(running.webservers) - {victim})
    records = {
        stat.record.name: stat.record
        for stat in stats
        if [holder.name for holder in stat.holders] == [victim]
    }
    running.stop("balancer")
    hello = hello_of(running, victim)
    running.kill(victim)
    rebuild_catalog(running)
    servers = f"tcp://127.0.0.1:{running.port + 1}"
    with Wire() as wire:
        assert wire.ask(servers, hello).code == "try-again"
    for text in (
        f"waiting for {victim}",
        f"{victim} has sent none of its file list",
        f"servers not read: {victim}",
    ):
        running.wait_logged("balancer", text)
    running.wait_alive(*others)
    with running.client() as client:
        assert client.get_many(list(PAGES)) == PAGES
        with pytest.raises(NotFound):
            client.get(next(iter(records)))
    running.start(victim)
    running.wait_alive(victim)
    with running.client() as client:
        until(lambda: all(client.stat(records)), "the late server's pages")
        assert client.get_many(list(LONE)) == LONE


def test_interrupted_rebuild_leaves_the_catalog_unchanged(cluster: Make) -> None:
    # So long that it never ends by itself.
    running = cluster(webservers=2, rebuild_quiet_s=60.0)
    running.admin.put(PAGES)
    running.stop("balancer")
    hello = hello_of(running, "web-2")
    running.kill("web-2")
    node = running.nodes["balancer"]
    node.arguments.append("--rebuild")
    running.start("balancer")
    with Wire() as wire:
        wire.ask(f"tcp://127.0.0.1:{running.port + 1}", hello)
    running.wait_logged("balancer", "waiting for web-2")
    running.stop("balancer")
    assert "was interrupted; the catalog was not changed" in running.log("balancer")
    node.arguments.remove("--rebuild")
    running.start("balancer", "web-2")
    running.wait_alive()
    assert running.admin.get_many(list(PAGES)) == PAGES


def test_admin_opens_a_cluster_whose_bucket_record_is_lost_for_good(cluster: Make) -> None:
    running = cluster(webservers=2, garbage_s=0.3, rebuild_quiet_s=0.5)
    with running.client() as client:
        # Confirming this unchanged setting must open the cluster too.
        client.set_bucket("/", public=True)
        running.kill("web-2")
        until(lambda: running.servers()["web-2"].state == "dead", "web-2 to be dead")
        client.create_bucket("vault")
        running.kill("web-1")
        running.start("web-2")
        running.wait_alive("web-2")
        first = client.put({"/vault/pay": b"first"}, copies=1).version
        client.put({"/vault/pay": b"second"}, copies=1)
    rebuild_catalog(running)
    running.wait_alive("web-2")
    with running.client() as client:
        with pytest.raises(Refused, match="Start the missing web servers"):
            client.create_bucket("vault")
        client.set_bucket("vault", public=False, history_s=1000)
        assert client.status().closed
        client.set_bucket("/", public=True)
        running.wait_logged("balancer", "no longer waits for missing settings")
    running.command("bucket", "confirm", "/")
    running.kill("balancer")
    running.start("balancer")
    running.wait_alive("web-2")
    with running.client() as client:
        assert not client.status().closed
        assert client.get("/vault/pay", version=first) == b"first"
