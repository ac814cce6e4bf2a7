"""A backup covers a whole cluster, so these tests share one that is emptied before each of them."""

from unittest.mock import Mock

import pytest

from dws.errors import Full
from tests.cluster.actions import RELAXED, Shell
from tests.cluster.backups.test_config_backup import wipe
from tests.support.launcher.launch import NodeCluster, launch, shared


@pytest.fixture(scope="module")
def keyed_nodes(request):
    options = {"keys": True, "private": "/closed/"} | RELAXED
    return shared(request, lambda directory: launch(directory, layout=NodeCluster, **options))


@pytest.fixture
def running(keyed_nodes, monkeypatch):
    # The doctor pauses to compare the counters of the nodes, which these tests do not look at.
    monkeypatch.setattr("dws.doctor.diagnosis._BETWEEN_S", 0.0)
    wipe(keyed_nodes.admin)
    keyed_nodes.admin.purge("/")
    wipe(keyed_nodes.admin)  # The purge may have added an audit entry.
    return keyed_nodes


@pytest.fixture
def dws(running, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Shell(running)


@pytest.fixture
def without_snapshots(monkeypatch):
    """Make backups list the live pages, as they do if the balancer has no space for a snapshot."""
    monkeypatch.setattr("dws.backup.listing._ask", Mock(side_effect=Full("no space for a snapshot")))
