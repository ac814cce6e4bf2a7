"""A tunnel client while the nodes behind its gateway fail or change their keys."""

import random
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest

import dws
from dws.auth.keys import ClusterKeys
from dws.errors import NotAllowed
from dws.protocol.limits import GIB, MIB
from dws.runtime.cgroups import kills_in
from tests.support.launcher.launch import launch
from tests.support.launcher.resources import slow_line
from tests.support.waiting import WITHIN_S, until

BODY = random.Random(1).randbytes(24 * MIB)


def check_transfers(client, name):
    """Read the first page, and store and read another."""
    assert client.get("/shop/first") == BODY
    client.put({f"/shop/{name}": BODY}, timeout_s=2 * WITHIN_S)
    assert client.get(f"/shop/{name}") == BODY


def wait_for_live_servers(cluster):
    cluster.wait_servers(lambda all_: {it.state for it in all_.values()} == {"alive"}, "recovery")


@pytest.mark.slow
def test_client_outlives_each_killed_node_and_a_key_rotation(tmp_path):
    with launch(tmp_path) as cluster, cluster.tunnel_client() as client:
        client.create_bucket("shop")
        client.put({"/shop/first": BODY})
        for role in ("gateway", "balancer", "webserver"):
            cluster.hosts[0].nodes()[role].kill()
            client.put({f"/shop/{role}": BODY})
            assert client.get(f"/shop/{role}") == BODY

        def is_old_key_refused():
            try:
                return not cluster.admin.ping()
            except NotAllowed:
                return True

        ClusterKeys.load(cluster.keys).rotated(datetime.now(UTC), timedelta(seconds=6)).save(cluster.keys)
        until(is_old_key_refused, "the old admin key expires")
        check_transfers(client, "rotated")


@pytest.mark.release
def test_hung_web_server_does_not_block_the_requests_to_others(tmp_path):
    with launch(tmp_path, disks=3, copies=2) as cluster, cluster.tunnel_client() as client:
        client.create_bucket("shop")
        client.put({"/shop/first": BODY})
        for name, node in cluster.hosts[0].nodes().items():
            if name not in ("gateway", "balancer"):
                for warm_up in range(3):  # opens the client's windows beyond the gateway's
                    check_transfers(client, f"{name}-{warm_up}")
                node.suspend()
                client.put({"/shop/during": BODY + name.encode()})
                check_transfers(client, name)
                node.resume()
                wait_for_live_servers(cluster)


@pytest.mark.release
def test_client_follows_a_failover_behind_its_gateway(tmp_path):
    with launch(tmp_path, hosts=3) as cluster:
        cluster.hosts[0].wait_until_highly_available()
        cluster.admin.create_bucket("shop")
        cluster.admin.put({"/shop/first": BODY})
        endpoint = cluster.admin._runner.balancers.endpoint
        leader = next(host for host in cluster.hosts if f"//{host.address}:" in endpoint)
        survivor = next(host for host in cluster.hosts if host is not leader)
        with dws.connect(survivor.url, token=cluster.admin_token, timeout_s=WITHIN_S) as client:
            epoch = client.ping()
            leader.kill()
            check_transfers(client, "after")
            assert client.ping() > epoch


@pytest.mark.release
def test_hundred_slow_clients_fit_on_a_small_host(tmp_path):
    body, count = BODY[: MIB + 1], 100
    with (
        launch(tmp_path, memory_bytes=GIB) as cluster,
        slow_line(cluster.gateway, count * 125_000, round_trip_s=0.05) as url,
        ThreadPoolExecutor(count) as pool,
    ):
        bucket, token = cluster.bucket(), cluster.admin_token

        def transfer(number):
            with dws.connect(url, token=token, timeout_s=WITHIN_S) as client:
                client.put({f"/{bucket}/{number}": body})
                return client.get(f"/{bucket}/{number}") == body

        assert all(pool.map(transfer, range(count)))
        assert kills_in(cluster.hosts[0].cgroups[0]) == 0
