"""The network silently drops all packets between the web servers and the host of the balancer and client."""

import time
from pathlib import Path

import pytest

import dws
from loadgen.drill.lan import Lan
from tests.cluster.availability.lan_cluster import BALANCER_HOST, LanCluster
from tests.support.launcher.launch import launch
from tests.support.waiting import until

#: The kernel retries a connection attempt with exponential backoff. After an outage of this length, its next
#: retry would be 20 s away.
OUTAGE_S = 48.0
#: This is less than those 20 s, and more than a slow machine needs.
BACK_WITHIN_S = 15.0
SERVERS = (1, 2)


def can_read(client: dws.Client) -> bool:
    try:
        return client.get("/page") == b"x"
    except dws.DwsError:
        return False


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_cluster_is_back_soon_after_an_outage(lan: Lan, tmp_path: Path) -> None:
    with (
        launch(tmp_path, layout=LanCluster, lan=lan) as cluster,
        lan.on(BALANCER_HOST),
        cluster.client(timeout_s=1) as client,
    ):
        cluster.admin.put({"/page": b"x"})
        for _ in range(6):
            until(lambda: can_read(client), "the page is read")
        for host in SERVERS:
            lan.cut(host, BALANCER_HOST)
        heal_at = time.monotonic() + OUTAGE_S
        while time.monotonic() < heal_at:
            assert not can_read(client), "the network was not cut"
            time.sleep(0.25)
        for host in SERVERS:
            lan.heal(host, BALANCER_HOST)
        until(lambda: can_read(client), "the page is read again", BACK_WITHIN_S)
        for name in cluster.webservers:
            cluster.wait_logged(name, "reconnected to the balancer at")
            log = cluster.log(name)
            assert log.count("disconnected from") == log.count("reconnected to the balancer") == 1, log
