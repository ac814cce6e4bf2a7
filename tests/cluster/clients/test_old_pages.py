"""A client that allows pages to be old, on real sockets: it reads on where the balancer cannot be asked."""

from collections.abc import Callable

import pytest

import dws
from dws.protocol.limits import MIB
from dws.supervisor.supervisor import BALANCER
from tests.support.launcher.launch import NodeCluster

pytestmark = pytest.mark.slow

LARGE = bytes(MIB + 1)


def test_pages_that_were_read_are_read_again_without_the_balancer(
    cluster: Callable[..., NodeCluster],
) -> None:
    running = cluster(2)
    pages = {"/a": b"a", "/b": b"b"}
    with running.client(max_stale_s=3600) as client, running.client(timeout_s=1) as other:
        client.put(pages)
        client.put({"/large": LARGE})
        assert client.get_many(list(pages)) == pages
        assert client.get("/large") == LARGE
        running.admin.put({"/a": b"new"})
        running.kill(BALANCER)
        assert client.get_many(list(pages)) == pages
        for _ in range(4):
            assert client.get("/a") == b"a"
            assert client.get("/large") == LARGE
        assert set(client.served) == set(running.webservers)
        with client.open("/large") as page:
            assert page.read() == LARGE
        with pytest.raises(dws.Unreachable):
            other.get("/b")
        running.start(BALANCER)
        client.put({"/b": b"newer"})
        assert client.get_many(list(pages)) == {"/a": b"new", "/b": b"newer"}
