"""History after the catalog was rebuilt from the web servers."""

import time
from pathlib import Path

import pytest

from dws.errors import Refused
from dws.protocol.config import Config
from dws.supervisor.options import ClusterOptions
from dws.supervisor.supervisor import Supervisor
from tests.waiting import WITHIN_S, until

pytestmark = pytest.mark.slow


def cluster_in(data: Path, *, rebuild: bool = False, garbage_s: float = 3_600.0) -> Supervisor:
    config = Config(garbage_s=garbage_s)
    return Supervisor(ClusterOptions(data=data, port=0, webservers=2, rebuild=rebuild, config=config))


def test_versions_survive_a_rebuild_and_a_later_purge_reaches_the_disks(tmp_path: Path) -> None:
    with cluster_in(tmp_path) as cluster, cluster.client(timeout_s=WITHIN_S) as client:
        client.create_bucket("shop")
        versions = [client.put({"/shop/a": content}).version for content in (b"old", b"new")]
        before = time.time()
    with cluster_in(tmp_path, rebuild=True) as cluster, cluster.client(timeout_s=WITHIN_S) as client:
        assert [event.page.version for event in client.history("/shop/a")] == versions[::-1]
        assert client.get("/shop/a", version=versions[0]) == b"old"
        with pytest.raises(Refused, match="reaches back to"):
            client.undo("/shop/", before)
        client.remove(["/shop/a"])
        assert len(client.purge("/shop/a").purged) == 2
        assert client.status().garbage == 4
    with cluster_in(tmp_path, garbage_s=0.1) as cluster, cluster.client(timeout_s=WITHIN_S) as client:
        until(lambda: client.status().garbage == 0, "the purged versions have left the disks")
