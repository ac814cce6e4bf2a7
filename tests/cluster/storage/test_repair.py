"""Real processes: what a dead server held is on two disks again, a third copy goes, a drain empties."""

import random
from collections.abc import Callable

import pytest

from dws.errors import Refused
from tests.support.launcher.launch import NodeCluster
from tests.support.waiting import until

pytestmark = pytest.mark.slow

Make = Callable[..., NodeCluster]

PAGES = {f"/{number}": random.Random(number).randbytes(20_000) for number in range(60)}
PAGES["/large"] = random.Random(99).randbytes(3_000_000)
#: Larger than every order of repair: it goes alone.
SETTINGS = {"repair_job_bytes": 1 << 20, "garbage_s": 2.0}


def copies(running: NodeCluster) -> list[int]:
    return running.status().page_copies


def test_dead_servers_pages_are_repaired_and_surplus_copies_dropped_on_return(cluster: Make) -> None:
    """Though the balancer dies with it. The drill `kill` has a server die alone."""
    running = cluster(webservers=3, **SETTINGS)
    running.admin.put(PAGES)
    victim = running.holders("/large")[0]
    running.kill(victim, "balancer")
    running.start("balancer")
    running.wait_state(victim, "dead")
    until(lambda: copies(running) == [0, 0, len(PAGES), 0], "two copies of all")
    running.check_all_stored(PAGES)
    running.start(victim)
    running.wait_alive(victim)
    until(lambda: copies(running) == [0, 0, len(PAGES), 0], "no third copy")
    running.check_all_stored(PAGES)


def test_pages_are_spread_over_servers_that_were_added(cluster: Make) -> None:
    running = cluster(webservers=2, **SETTINGS)
    pages = {name: data for name, data in PAGES.items() if name != "/large"}
    with running.client() as client:
        client.put(pages)
        running.add("web-3")
        running.add("web-4")
        running.start("web-3", "web-4")
        running.wait_alive()
        assert client.rebalance().running
        until(lambda: not client.status().rebalance.running, "the pages to be spread")
    held = [server.pages for server in running.servers().values()]
    assert sum(held) == 2 * len(pages) and min(held) > len(pages) / 3, held
    running.check_all_stored(pages)


def test_a_drained_server_can_be_stopped_and_forgotten(cluster: Make) -> None:
    running = cluster(webservers=3, **SETTINGS)
    with running.client() as client:
        client.put(PAGES)
        assert client.drain("web-3").draining
        until(lambda: not running.servers()["web-3"].to_move, "web-3 to be empty")
        running.kill("balancer")
        running.start("balancer")
        until(lambda: running.servers()["web-3"].state == "draining", "web-3 to be drained still")
        running.wait_alive("web-1", "web-2")
        with pytest.raises(Refused, match="stop it first"):
            client.forget("web-3")
        running.kill("web-3")
        until(lambda: running.servers()["web-3"].state == "dead", "web-3 to be dead")
        assert copies(running) == [0, 0, len(PAGES), 0], "nothing was lost with it"
        client.forget("web-3")
        assert "web-3" not in running.servers()
    running.check_all_stored(PAGES)
