"""A balancer on a wrong catalog, and directories in use twice: refused, said so, and nothing lost."""

from collections.abc import Callable

import pytest

from dws.errors import BehindCatalog
from tests.cluster.operation.test_doctor import doctor
from tests.support.launcher.launch import NodeCluster
from tests.support.waiting import until
from tests.web.sites.client import ask

pytestmark = pytest.mark.slow

Make = Callable[..., NodeCluster]

PAGES = {f"/{number}": bytes([number]) * 1000 for number in range(20)}
LATER = {f"/later/{number}": bytes([number]) * 1000 for number in range(20)}


def _refusal(log: str) -> str:
    """The rest of the line that says it; empty while there is none."""
    said, line_end, _ = log.partition("not joining")[2].partition("\n")
    return said if line_end else ""


def refused(running: NodeCluster, balancer: str, *texts: str) -> None:
    """Start a balancer that all servers refuse, for long enough to have dropped what it does not know."""
    said_before = {name: len(running.log(name)) for name in running.webservers}
    running.start(balancer)
    for name, begin in said_before.items():
        said = until(lambda name=name, begin=begin: _refusal(running.log(name)[begin:]), f"{name} refuses it")
        assert all(text in said for text in texts), said
    with running.client() as client:
        # Servers ask again every second: by their second hello garbage_s has passed.
        until(
            lambda: sum(n for text, n in client.status().counters.items() if "refused" in text) >= 4,
            "the servers asked again",
        )
        assert all(server.state != "alive" for server in client.status().servers)
    running.stop(balancer)


def right_one_again(running: NodeCluster) -> None:
    running.start("balancer")
    running.wait_alive()
    running.check_all_stored(PAGES | LATER)
    assert running.status().garbage == 0


def test_servers_refuse_a_balancer_with_an_empty_data_directory(cluster: Make) -> None:
    running = cluster(webservers=2, garbage_s=0.2)
    with running.client() as client:
        client.put(PAGES)
        client.put(LATER)
    running.stop("balancer")
    running.add("balancer-empty")
    refused(running, "balancer-empty", "cluster", "no files were deleted", "--rebuild")
    right_one_again(running)


def test_servers_refuse_a_balancer_with_an_outdated_catalog(cluster: Make) -> None:
    running = cluster(webservers=2, garbage_s=0.2)
    with running.client() as client:
        client.put(PAGES)
        # Made while the balancer runs: they know the start that the servers were told.
        running.copy_data("balancer", "older")
        running.copy_data("balancer", "oldest")
        client.put(LATER)
        decision = client.status().decision
    for name in running.webservers:
        # Told with the answer to a hello, which is said again every few seconds.
        until(
            lambda name=name: running.identity(name).decision == decision,
            f"{name} was told decision {decision}",
        )
    running.kill("balancer")
    running.add("balancer-older", data="older")
    refused(running, "balancer-older", "old copy", f"has seen catalog change {decision}", "--rebuild")
    right_one_again(running)
    # Now it lacks a start as well.
    running.stop("balancer")
    running.add("balancer-oldest", data="oldest")
    refused(running, "balancer-oldest", "old copy", "no record of balancer run 2", "--rebuild")
    right_one_again(running)


def test_outdated_catalog_causes_503_instead_of_404_and_refuses_writes(cluster: Make) -> None:
    """Visitors are told to come again, and nobody to forget servers."""
    running = cluster(webservers=2)
    gateway = running.serve("gateway", "gateway")
    with running.client() as client:
        client.put(PAGES)
        running.copy_data("balancer", "older")
        client.put(LATER)
        decision = client.status().decision
    until(lambda: running.identity("web-1").decision == decision, f"web-1 was told decision {decision}")
    running.kill("balancer")
    running.add("balancer-older", data="older")
    running.start("balancer-older")
    for name in ("/later/1", "/1"):
        assert ask(gateway + name).status == 503
    with running.client() as client:
        with pytest.raises(BehindCatalog, match="--rebuild") as refused:
            client.remove(["/1"])
        assert "forget" not in str(refused.value)
        with pytest.raises(BehindCatalog):
            client.put({"/new": b"x"})
    assert ask(gateway + "/later/1").status == 503


def test_a_directory_or_port_in_use_is_refused(cluster: Make) -> None:
    running = cluster(webservers=1, copies=1)
    running.add("balancer-2", data="balancer", port=0)
    pid = running.nodes["balancer"].pid
    assert f"in use by process {pid}" in running.start_refused("balancer-2")
    running.add("balancer-3")
    assert f"port {running.port} on 127.0.0.1 is already in use" in running.start_refused("balancer-3")
    running.add("web-9", data="web-1")
    pid = running.nodes["web-1"].pid
    assert f"in use by process {pid}" in running.start_refused("web-9")
    with running.client() as client:
        client.put(PAGES)
        assert client.get_many(list(PAGES)) == PAGES


def test_a_copied_web_server_gets_no_placements(cluster: Make) -> None:
    """Two processes claim one identity: neither is trusted with new pages until it is one again."""
    running = cluster(webservers=3)
    with running.client() as client:
        client.put(PAGES)
        running.stop("web-1")
        running.copy_data("web-1", "twin")
        running.add("web-twin", data="twin")
        running.start("web-1", "web-twin")
        running.wait_alive("web-2", "web-3")

        def contested() -> list[str]:
            return [server.name for server in client.status().servers if server.state == "contested"]

        until(contested, "the twins are noticed")
        code, told = doctor(running)
        assert code == 1
        # Under the name of the one whose start counter is the higher, which is a matter of chance.
        [twins] = [each["where"] for each in told["problems"] if each["code"] == "duplicate-id"]
        assert twins in ("web-1", "web-twin")
        number = next(s.number for s in client.status().servers if s.name == contested()[0])
        client.put(LATER)
        for stat in client.stat(LATER):
            assert stat is not None
            assert sorted(holder.name for holder in stat.holders) == ["web-2", "web-3"]
        assert client.get_many(list(PAGES)) == PAGES
        running.stop("web-2")
        running.kill("web-1", "web-twin")
        running.start("web-1", "web-2")
        running.wait_alive("web-1", "web-2")
        assert next(s.name for s in client.status().servers if s.number == number) == "web-1"
    running.check_all_stored(PAGES | LATER)
