"""The detection of a cluster for development."""

import pytest

from dws.settings.destination import LocalCluster
from dws.supervisor.local_cluster import find_local_cluster
from tests.support.launcher.launch import SupervisedCluster, launch


@pytest.mark.slow
def test_local_cluster_tells_its_own_gateway_from_another_on_this_computer(tmp_path):
    with launch(tmp_path / "data", layout=SupervisedCluster) as cluster:
        own = cluster.gateway.replace("127.0.0.1", "localhost")
        assert find_local_cluster(own, cluster.endpoint) is LocalCluster.BEHIND_GATEWAY
        assert find_local_cluster("http://127.0.0.1:1", cluster.endpoint) is LocalCluster.RUNNING
