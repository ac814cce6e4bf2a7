"""A server without space refuses uploads, keeps what it has, and takes more when there is room."""

import io
import random
from collections.abc import Callable
from pathlib import Path
from urllib.request import urlopen

import pytest

from dws.errors import Full
from dws.protocol.limits import MIB
from tests.support.launcher.cluster import Cluster
from tests.support.launcher.launch import NodeCluster, launch
from tests.support.waiting import WITHIN_S, until

pytestmark = pytest.mark.slow

Make = Callable[..., NodeCluster]

OLD = random.Random(1).randbytes(6 * MIB)
NEW = random.Random(2).randbytes(6 * MIB)


def has_put(running: Cluster, name: str, body: bytes) -> bool:
    with running.client() as client:
        try:
            client.put({name: body})
        except Full:
            return False
        return True


def test_an_upload_over_the_quota_is_refused_until_there_is_room(cluster: Make) -> None:
    running = cluster(webservers=2, garbage_s=0.5, quota_bytes="10MiB")
    with running.client() as client:
        client.put({"/page": OLD, "/small": b"small"})
        # A new version goes beside the old one, so there is none for a page of more than half the quota.
        for source in (NEW, io.BytesIO(NEW)):  # one tells its size beforehand, the other one does not
            with pytest.raises(Full, match="bytes"):
                client.put({"/page": source})
        assert client.get("/page") == OLD
        client.remove(["/page"])
        until(lambda: has_put(running, "/page", NEW), "room once the old version is dropped")
    running.check_stored("/page", NEW)
    running.check_stored("/small", b"small")


def test_shortening_the_history_frees_full_disks(cluster: Make) -> None:
    running = cluster(webservers=2, garbage_s=0.5, quota_bytes="10MiB")
    with running.client() as client:
        client.create_bucket("logs")
        client.put({"/logs/a": OLD})
        client.remove(["/logs/a"])
        for source in (NEW, io.BytesIO(NEW)):
            with pytest.raises(Full, match=r"history 6\.0 MiB.*--purge"):
                client.put({"/logs/a": source})
        client.set_bucket("logs", history_s=0)
        until(lambda: has_put(running, "/logs/a", NEW), "room once the history is purged")


def test_host_on_a_disk_that_another_program_fills_restarts_removes_and_purges(tmp_path: Path) -> None:
    with launch(tmp_path, disk_bytes=128 * MIB) as running:
        [host] = running.hosts
        running.admin.create_bucket("files")
        running.admin.put({"/index.html": b"home"})
        for folder in "ab":
            running.admin.put({f"/files/{folder}/{number}": b"x" for number in range(1000)})
        for folder, stop in (("a", host.kill), ("b", host.stop)):
            host.disk.fill()
            host.command("rm", "-r", f"/files/{folder}", "-y")
            assert "restarting it" not in host.log
            stop()
            host.disk.fill()
            host.start()
            with urlopen(host.url, timeout=WITHIN_S) as response:
                assert response.read() == b"home"
        assert "purged 2,000 versions" in host.command("history", "/files/", "--purge", "-y").stdout
        assert not has_put(running, "/new", b"new")
        host.disk.empty()
        until(lambda: has_put(running, "/new", b"new"), "uploads resume")
