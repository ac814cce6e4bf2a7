"""`dws cluster run --balancers 3`: any one may die. A cluster may go from one balancer to three, and back."""

import json
import shutil
import signal
import socket
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from dws import __version__
from dws.catalog.disk.replay import replayed
from dws.catalog.disk.shared_catalog_store import REPLACED_NAME, SharedLmdbCatalogStore
from dws.errors import ConfigError, TryAgain
from dws.protocol.messages import Ping
from dws.runtime.processes import Backoff, NodeProcess
from dws.supervisor import etcd_members
from dws.supervisor.options import BALANCERS_APART, ClusterOptions
from dws.supervisor.supervisor import Supervisor
from tests.balancer.catalogs import hide
from tests.cluster.actions import kill_supervised
from tests.support.launcher.wire import Wire
from tests.support.ports import free_ports
from tests.support.waiting import until

needs_etcd = pytest.mark.skipif(not shutil.which("etcd"), reason="there is no etcd (Debian: etcd-server)")


def options(data: Path, balancers: int, **more: Any) -> ClusterOptions:
    port = free_ports(BALANCERS_APART * balancers)[0]
    return ClusterOptions(data=data, port=port, webservers=2, balancers=balancers, **more)


@pytest.mark.slow
@needs_etcd
def test_cluster_keeps_its_pages_when_the_balancer_count_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_members, "_free_ports", free_ports)
    with Supervisor(options(tmp_path, 1)) as cluster, cluster.client(timeout_s=60.0) as client:
        assert [node.name for node in cluster.nodes] == ["balancer", "web-1", "web-2"]
        client.put({"/one": b"1"})

    with Supervisor(options(tmp_path, 3)) as cluster, cluster.client(timeout_s=60.0) as client:
        names = [node.name for node in cluster.nodes if node.role != "webserver"]
        assert names == ["etcd-1", "etcd-2", "etcd-3", "balancer", "balancer-2", "balancer-3"]
        endpoints = json.loads((tmp_path / "cluster.json").read_text())["balancers"]
        assert endpoints == [cluster.node(name).endpoint for name in names[3:]] == cluster.endpoint.split(",")
        assert client.get("/one") == b"1"
        status = client.status()
        nodes = status, *status.balancers, *status.servers
        assert [each.dws_version for each in nodes] == [__version__] * 6
        for page in (b"2", b"3"):
            leads = next(each.name for each in client.status().balancers if each.state == "leading")
            kill_supervised(cluster, leads)
            client.put({f"/{page.decode()}": page})
            cluster.wait_until_alive(60.0)
        kill_supervised(cluster, "etcd-1")
        client.put({"/4": b"4"})

    with Supervisor(options(tmp_path, 1)) as cluster, cluster.client(timeout_s=60.0) as client:
        assert [record.name for record in client.list("/")] == ["/2", "/3", "/4", "/one"]
        client.put({"/5": b"5"})

    with Supervisor(options(tmp_path, 3)) as cluster, cluster.client(timeout_s=60.0) as client:
        kill_supervised(cluster, "balancer")
        until(lambda: client.status().balancers[0].name != "balancer", "another one to lead")
        assert client.get("/5") == b"5"


@pytest.mark.slow
@needs_etcd
def test_catalog_that_differs_despite_valid_checksums_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_members, "_free_ports", free_ports)
    with Supervisor(options(tmp_path, 1)) as cluster, cluster.client(timeout_s=60.0) as client:
        client.put({"/one": b"1"})
    with Supervisor(three := options(tmp_path, 3)) as cluster:
        cluster.wait_until_alive(60.0)
    with closing(SharedLmdbCatalogStore(directory := tmp_path / "balancer")) as store:
        with store.file.rows() as rows:
            catalog = replayed(rows)
            assert hide(catalog, "/one", 0.0)
            checkpoint = catalog.checkpoint()
        store.awaits_checkpoints = True
        store.write_checkpoint(checkpoint)
    assert not (directory / REPLACED_NAME).exists()

    with Supervisor(three) as cluster, cluster.client(timeout_s=60.0) as client:
        until((directory / REPLACED_NAME).exists, "the catalog to be replaced")
        assert client.get("/one") == b"1"


def test_balancer_that_has_never_reached_etcd_replies_try_again(tmp_path: Path) -> None:
    """Whoever asks learns from the answer which cluster it is, and would ask nobody else afterwards."""
    with socket.socket() as nobody, Wire() as wire:
        nobody.bind(("127.0.0.1", 0))
        peers = f"etcd://127.0.0.1:{nobody.getsockname()[1]}"
        arguments = ["balancer", "--port", "0", "--peers", peers, "--data", str(tmp_path / "data")]
        node = NodeProcess("balancer", "balancer", arguments, tmp_path / "data", tmp_path / "log", Backoff())
        node.start()
        try:
            until(node.announced, "it is up")
            answer = wire.ask(node.endpoint, Ping())
        finally:
            node.signal(signal.SIGKILL)
            node.wait(time.monotonic() + 10)
    assert (answer.code, answer.leader) == (TryAgain.code, "")


@pytest.mark.parametrize(
    ("more", "named"),
    [
        ({"balancers": 0}, "balancers must be 1 to 7, got 0"),
        ({"balancers": 8}, "must be 1 to 7"),
        ({"balancers": 3, "rebuild": True}, "requires a single balancer"),
        ({"balancers": 3, "port": 65_520}, "use 1 to 65513, or 0"),
    ],
)
def test_supervisor_rejects_invalid_options_for_multiple_balancers(
    tmp_path: Path, more: dict[str, Any], named: str
) -> None:
    with pytest.raises(ConfigError) as caught:
        Supervisor(ClusterOptions(data=tmp_path / "data", **more)).start()
    assert named in str(caught.value)
    assert not (tmp_path / "data").exists()


def test_multiple_balancers_require_etcd_to_be_installed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", "/nonexistent")
    with pytest.raises(ConfigError, match="apt install etcd-server"):
        Supervisor(options(tmp_path / "data", 3)).start()
    assert not (tmp_path / "data").exists()
