"""Repeated checks of a real cluster."""

import threading
import time
from contextlib import closing

import psutil
import pytest
from blake3 import blake3

from dws import Site
from dws.doctor import diagnosis
from dws.doctor.background import Examiner
from dws.errors import DwsError
from dws.protocol.releases import blob_name
from tests.support.launcher.launch import launch
from tests.support.launcher.nodes import NodeCluster
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    source = tmp_path_factory.mktemp("site")
    (source / "index.html").write_bytes(b"home")
    with launch(tmp_path_factory.mktemp("cluster"), layout=NodeCluster, keys=True) as running:
        Site(running.admin, "/blog/").deploy(source)
        running.admin.put({"/_redirects": b"/a /b\n"})
        yield running


@pytest.fixture
def problems(cluster, monkeypatch):
    """Return a function that runs the checks. Only the first run scans all releases."""
    monkeypatch.setattr(diagnosis, "_BETWEEN_S", 0.0)
    monkeypatch.setattr(diagnosis, "_SMALL_SHARE", 1e9)
    monkeypatch.setattr(diagnosis, "RELEASES_SHARE", 1e-9)
    with closing(Examiner(cluster.endpoint, cluster.keys, diagnosis.TimeLimits())) as examiner:
        yield lambda: [it.code for it in examiner.diagnose()[0].problems]


def test_checks_leave_no_visits_threads_or_sockets(cluster, problems):
    def visits():
        stats = (cluster.admin.node_stats(name) for name in cluster.webservers)
        return sum(count for it in stats for _, count, _ in (*it.hot, *it.hot_last))

    before, threads, files = visits(), threading.active_count(), psutil.Process().num_fds()
    for _ in range(10):
        problems()
    assert visits() <= before
    assert threading.active_count() <= threads and psutil.Process().num_fds() <= files


def test_repaired_site_is_resolved_before_the_next_full_scan(cluster, problems):
    blob = blob_name("/blog", blake3(b"home").digest())
    cluster.admin.remove([blob])
    until(lambda: "site-incomplete" in problems(), "the site is reported")
    assert "site-incomplete" in problems()
    cluster.admin.put({blob: b"home"})
    until(lambda: not problems(), "the problem is resolved")


@pytest.mark.release
def test_checks_follow_a_key_rotation(cluster, problems):
    def is_refused(key):
        try:
            with cluster.client(key=key, timeout_s=1) as client:
                return not client.status()
        except DwsError:
            return True

    old_key = cluster.key()
    problems()
    cluster.command("keys", "rotate", "--for", "10s")
    time.sleep(10)
    until(lambda: is_refused(old_key), "the old key has expired")
    until(lambda: not problems(), "the checks pass")
