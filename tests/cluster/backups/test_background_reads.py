"""Web servers treat the reads of a backup as background work, not as visits."""

import os
from pathlib import Path

import pytest

from dws.protocol.limits import MIB
from tests.support.launcher.launch import launch

pytestmark = pytest.mark.slow


def test_backups_on_a_host_and_through_the_tunnel_add_no_visits(tmp_path: Path) -> None:
    with launch(tmp_path / "cluster") as cluster:
        cluster.admin.put({"/f/a": b"a", "/f/b": b"b", "/f/large": os.urandom(5 * MIB), "/f/read": b"read"})
        cluster.command("backup", tmp_path / "direct")
        cluster.command("backup", tmp_path / "tunnel", env=cluster.laptop_environment)
        cluster.admin.get("/f/read")
        [server] = cluster.admin.status().servers
        stats = cluster.admin.node_stats(server.name, 100)
    visits = {name: count for name, count, _ in (*stats.hot, *stats.hot_last) if name.startswith("/f/")}
    assert visits == {"/f/read": 1}
