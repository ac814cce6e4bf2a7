"""History after the catalog was rebuilt from the web servers."""

import time

import pytest

from dws.errors import Refused
from tests.cluster.actions import rebuild_catalog
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def test_versions_survive_a_rebuild_and_a_later_purge_reaches_the_disks(cluster) -> None:
    running = cluster(garbage_s=3_600, rebuild_quiet_s=4.0)
    client = running.admin
    client.create_bucket("shop")
    versions = [client.put({"/shop/a": content}).version for content in (b"old", b"new")]
    before = time.time()

    rebuild_catalog(running)
    running.wait_alive()
    assert [event.page.version for event in client.history("/shop/a")] == versions[::-1]
    assert client.get("/shop/a", version=versions[0]) == b"old"
    with pytest.raises(Refused, match="reaches back to"):
        client.undo("/shop/", before)
    client.remove(["/shop/a"])
    assert client.status().closed and len(client.purge("/shop/a").purged) == 2
    assert client.status().garbage == 4

    running.stop("balancer")
    running.serve("balancer", "balancer", settings={"garbage_s": 0.1})
    running.wait_alive()
    until(lambda: client.status().garbage == 0, "the purged versions have left the disks")
