"""`dws history --purge --erase` leaves a secret in no file of a real cluster."""

import json
import os
from pathlib import Path

import pytest

from tests.support.launcher.launch import NodeCluster, launch
from tests.support.launcher.transports import both_transports_in_release

pytestmark = pytest.mark.slow


def nodes_with(directory: Path, secret: bytes) -> set[str]:
    files = (path for path in directory.rglob("*") if path.is_file() and secret in path.read_bytes())
    return {path.relative_to(directory).parts[0] for path in files}


def erase(cluster: NodeCluster) -> tuple[int, list[str]]:
    """Return the exit code, and the servers on which something remains."""
    done = cluster.command("history", "/shop/.env", "--purge", "--erase", "--yes", "--json", check=False)
    assert "backups" in done.stderr
    return done.exit_code, [it["server"] for it in json.loads(done.stdout)["remains"]]


@both_transports_in_release
def test_secret_is_erased_from_each_server_that_is_up(tmp_path: Path, uses_tunnel: bool) -> None:
    with (
        launch(tmp_path, layout=NodeCluster, keys=uses_tunnel, uses_tunnel=uses_tunnel) as cluster,
        cluster.client() as client,
    ):
        secret, copies = os.urandom(32), len(cluster.webservers)
        client.create_bucket("shop")
        first = client.put({"/shop/.env": secret, "/shop/other": b"other"}, copies=copies).version
        client.put({"/shop/.env": secret * 10_000}, copies=copies)
        client.put({"/shop/.env": b"harmless"}, copies=copies)
        assert len(client.erase("/shop/", dry_run=True).purged) == 2
        assert nodes_with(cluster.directory, secret) == set(cluster.webservers)

        cluster.kill("web-1")
        assert erase(cluster) == (1, ["web-1"])
        assert nodes_with(cluster.directory, secret) == {"web-1"}

        cluster.start("web-1")
        cluster.wait_alive()
        assert sorted(client.erase("/shop/.env", version=first).erased) == cluster.webservers
        assert not nodes_with(cluster.directory, secret)
        assert erase(cluster) == (0, [])
        assert (client.get("/shop/.env"), client.get("/shop/other")) == (b"harmless", b"other")
