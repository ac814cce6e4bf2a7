"""A server whose quota is used up refuses uploads, keeps what it has, and takes more when there is room."""

import io
import random
from collections.abc import Callable

import pytest

from dws.errors import Full
from dws.protocol.limits import MIB
from tests.launcher.launch import NodeCluster
from tests.waiting import until

pytestmark = pytest.mark.slow

Make = Callable[..., NodeCluster]

OLD = random.Random(1).randbytes(6 * MIB)
NEW = random.Random(2).randbytes(6 * MIB)


def has_put(running: NodeCluster, name: str, body: bytes) -> bool:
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
            with pytest.raises(Full, match=f"history .* {len(OLD):,} bytes.*--purge"):
                client.put({"/logs/a": source})
        client.set_bucket("logs", history_s=0)
        until(lambda: has_put(running, "/logs/a", NEW), "room once the history is purged")
