"""A backup waits for web servers that restart while it runs."""

import time
from unittest.mock import Mock

import pytest

from dws.backup import saver
from tests.cluster.actions import Shell
from tests.cluster.backups.test_snapshots import PAGES, after_the_snapshot
from tests.support.launcher.launch import NodeCluster, launch

pytestmark = pytest.mark.slow


def test_backup_is_complete_although_the_only_web_server_was_down(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with launch(tmp_path / "data", layout=NodeCluster, webservers=1, copies=1) as cluster:
        cluster.admin.put(PAGES)

        def remove_and_kill():
            cluster.admin.remove(["/a"])
            cluster.kill("web-1")
            cluster.wait_state("web-1", "dead")

        def restart(_wait_s):
            cluster.start("web-1")
            cluster.wait_alive()

        after_the_snapshot(monkeypatch, remove_and_kill)
        monkeypatch.setattr(saver, "time", Mock(wraps=time, sleep=restart))
        assert Shell(cluster).json("backup saved")["one_moment"]
