"""Two web servers whose hosts drop each other's packets, as a firewall does, while all others reach both."""

import json
from itertools import count
from pathlib import Path

import pytest

from loadgen.drill.lan import Lan
from tests.cluster.availability.lan_cluster import BALANCER_HOST, LanCluster
from tests.support.launcher.launch import launch
from tests.support.waiting import until

SERVERS = (1, 2, 3, 4)
#: Clients send smaller pages to both servers themselves. With this size, one server copies from the other.
BODY = bytes(100_000)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_partitioned_server_pair_is_reported_and_avoided_until_healed(lan: Lan, tmp_path: Path) -> None:
    with launch(tmp_path, layout=LanCluster, lan=lan, webservers=len(SERVERS)) as cluster:
        client, numbers = cluster.admin, count()

        def put() -> str:
            name = f"/{next(numbers)}"
            client.put({name: BODY})
            return name

        for _ in range(20):
            put()
        lan.cut(1, 2)
        # The servers of a put depend on their load, so it may take many puts to hit the pair.
        until(lambda: put() and client.status().pairs, "the pair is found")
        for page in client.stat([put() for _ in range(40)]):
            held_by = {holder.name for holder in page.holders}
            assert len(held_by) == 2 and held_by != {"web-1", "web-2"}
        for host in (*SERVERS, BALANCER_HOST):
            with lan.on(host):
                problems = json.loads(cluster.command("doctor", "--json", check=False).stdout)["problems"]
            assert [it["where"] for it in problems if it["code"] == "silent-pair"] == ["web-1 and web-2"]
        lan.heal(1, 2)
        until(lambda: not client.status().pairs, "the pair is used again")
