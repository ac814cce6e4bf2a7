"""Customers' buckets, access keys and domains at the HTTP gateway, after each operation on the cluster."""

from collections.abc import Callable
from pathlib import Path

import pytest

from dws.protocol.names import AUDIT_PREFIX, CONFIG_PREFIX
from dws.sdk.client import Client
from tests.cluster.actions import kill_leader, rebuild_catalog
from tests.cluster.availability.test_several_balancers import needs_etcd
from tests.cluster.backups.test_config_backup import buckets_of, dws_json, wipe
from tests.cluster.operation.test_key_rotation import rotate
from tests.support.launcher.cluster import new_keys
from tests.support.launcher.launch import NodeCluster, SupervisedCluster, launch
from tests.support.waiting import until
from tests.web.sites.client import ask

pytestmark = pytest.mark.slow


class Customers:
    """A private bucket with a domain, a private bucket above its quota, and a public bucket."""

    def __init__(self, client: Client) -> None:
        client.create_bucket("shop", quota_bytes=10_000)
        client.create_bucket("vault")
        client.create_bucket("blog", public=True)
        client.put({"/shop/a.txt": b"shop", "/vault/a.txt": bytes(2000), "/blog/a.txt": b"blog"})
        client.set_bucket("vault", quota_bytes=1000)
        self.token = client.create_access_key("valid", write=["/vault"]).token
        self.revoked = client.create_access_key("leaked", write=["/vault"]).token
        client.revoke_access_key("leaked")
        client.add_domain("shop.example", to="/shop", allow_public=True)
        client.add_domain("old.example", to="/vault", allow_public=True)
        client.remove_domain("old.example")
        self._buckets = buckets_of(client)
        self._audit = {record.name: record.expires for record in client.list(AUDIT_PREFIX)}

    def check(self, client: Client, gateway: str, *, has_same_keys: bool = True) -> None:
        """Assert that the gateway treats the customers as it did at first. Only a 503 may precede that."""

        def status(path: str, host: str = "", token: str = "", body: bytes | None = None) -> int | None:
            headers = {"host": host} if host else {}
            code = ask(gateway + path, "GET" if body is None else "PUT", body, token=token, **headers).status
            return None if code == 503 else code

        for request, expected in (
            (("/vault/a.txt",), 401),
            (("/shop/a.txt",), 401),
            (("/blog/a.txt",), 200),
            (("/a.txt", "shop.example"), 200),
            (("/vault/a.txt", "shop.example"), 404),
            (("/a.txt", "old.example"), 404),
            (("/vault/a.txt", "", self.revoked), 401),
            (("/vault/a.txt", "", self.token), 200 if has_same_keys else 401),
            (("/vault/b.txt", "", self.token, b"more"), 507 if has_same_keys else 401),
        ):
            found = until(lambda it=request: status(*it), f"an answer to {request[:2]}")
            assert found == expected, request[:2]
        assert buckets_of(client) == self._buckets
        audit = {record.name: record.expires for record in client.list(AUDIT_PREFIX)}
        assert all(self._audit.values()) and self._audit.items() <= audit.items()


def start_gateway(running: NodeCluster) -> str:
    return running.serve("gateway", "gateway", "--mode", "proxy")


def test_configuration_survives_restart_key_rotation_rebuild_and_restore(
    cluster: Callable[..., NodeCluster], tmp_path: Path
) -> None:
    keys = new_keys(tmp_path / "keys")
    running = cluster(keys=keys, rebuild_quiet_s=2.0)
    gateway = start_gateway(running)
    with running.client() as client:
        customers = Customers(client)

    def check() -> None:
        running.wait_alive()
        with running.client() as client:
            customers.check(client, gateway)

    check()
    running.kill(*running.nodes)
    running.start("balancer", *running.webservers)
    gateway = start_gateway(running)
    check()

    assert dws_json(running, "backup", tmp_path / "backup")[0] == 0
    rotate(running)
    check()

    rebuild_catalog(running)
    running.wait_logged("balancer", "dws bucket confirm")
    running.wait_alive()
    running.command("bucket", "confirm", "/")
    check()
    running.close()

    for key_file, unusable in ((keys, []), (new_keys(tmp_path / "other-keys"), ["valid"])):
        new = cluster(keys=key_file)
        wipe(new.admin, CONFIG_PREFIX)  # A restore would keep the record of / that the launcher stores.
        gateway = start_gateway(new)
        code, result = dws_json(new, "restore", tmp_path / "backup")
        assert (code, result["unusable_keys"]) == (0, unusable)
        with new.client() as client:
            customers.check(client, gateway, has_same_keys=not unusable)
        new.close()


@needs_etcd
def test_configuration_survives_a_leader_failover(tmp_path: Path, is_release_run: bool) -> None:
    flags = "--balancers", 3 if is_release_run else 2, "--http-mode", "proxy", "--keys"
    with launch(tmp_path / "data", *flags, layout=SupervisedCluster) as cluster, cluster.client() as client:
        customers, gateway = Customers(client), cluster.gateway
        customers.check(client, gateway)
        for _ in range(2 if is_release_run else 1):
            token = client.create_access_key("temporary", write=["/vault"]).token
            kill_leader(cluster)
            # A change made through the new leader must reach the gateway that held the old leader's lease.
            client.revoke_access_key("temporary")
            customers.revoked = token
            customers.check(client, gateway)
            cluster.wait_endpoints()
