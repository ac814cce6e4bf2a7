import shutil

import pytest

from tests.support.launcher.launch import HostCluster


@pytest.mark.slow
def test_lone_host_survives_a_lost_catalog_and_a_new_address(hosts: HostCluster) -> None:
    host = hosts.new().start("--set", "rebuild_quiet_s=1")
    with host.client() as client:
        client.put({"/page": b"kept"})
    host.kill()

    shutil.rmtree(host.directory.balancer)
    host.start(wait=False).wait_for_log("--rebuild")
    assert host.stop() == 0
    assert not host.directory.balancer.exists()

    host.address = hosts.new().address
    host.start("--rebuild").nodes()["balancer"].kill()
    host.wait_for_log("balancer is back")
    assert "--rebuild" not in host.nodes()["balancer"].cmdline()
    with host.client(timeout_s=120) as client:
        assert client.get("/page") == b"kept"
    assert host.entry.address == host.address
