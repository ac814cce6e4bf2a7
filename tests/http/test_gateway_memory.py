"""Memory that anonymous clients can make a gateway hold: by not reading, or by long cache keys."""

import socket
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import psutil
import pytest

from dws.gateway.content.bodies import TEXT_MAX
from dws.protocol.limits import CACHE_BYTES, KIB, MIB
from tests.http.test_proxy_gateway import ask
from tests.launcher.launch import SupervisedCluster, launch
from tests.waiting import WITHIN_S

pytestmark = pytest.mark.slow

TEXT = b"0123456789abcde\n" * (TEXT_MAX // 16)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SupervisedCluster]:
    """A new gateway for each test, because a process reuses the memory that it has freed."""
    data = tmp_path / "data"
    with launch(
        data, "--http-mode", "proxy", "--copies", "1", layout=SupervisedCluster, webservers=1
    ) as running:
        yield running


def resident_bytes(cluster: SupervisedCluster) -> int:
    return psutil.Process(cluster.node("gateway")["pid"]).memory_info().rss


@contextmanager
def stalled_readers(cluster: SupervisedCluster, names: Iterable[str]) -> Iterator[None]:
    url = urlsplit(cluster.gateway)
    with ExitStack() as stack:
        for name in names:
            reader = stack.enter_context(socket.socket())
            reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * KIB)
            reader.settimeout(WITHIN_S)
            reader.connect((url.hostname, url.port))
            reader.sendall(f"GET {name} HTTP/1.1\r\nHost: h\r\nRange: bytes=1-\r\n\r\n".encode())
            assert reader.recv(12, socket.MSG_WAITALL) == b"HTTP/1.1 206"
        yield


def test_readers_of_a_range_share_one_copy(cluster: SupervisedCluster) -> None:
    with cluster.client() as client:
        client.put({"/shared.txt": TEXT})
    assert ask(cluster, "/shared.txt")[2] == TEXT
    before_bytes = resident_bytes(cluster)
    with stalled_readers(cluster, ["/shared.txt"] * 40):
        assert resident_bytes(cluster) - before_bytes < 4 * TEXT_MAX


def test_gateway_memory_is_bounded_when_readers_of_evicted_pages_stall(cluster: SupervisedCluster) -> None:
    # More than the cache holds, so that requests load their pages again.
    names = [f"/{number}.txt" for number in range(36)]
    with cluster.client() as client:
        for name in names:
            client.put({name: TEXT})
    before_bytes = resident_bytes(cluster)
    with stalled_readers(cluster, names * 3):
        # The allowance is for the readers that are streamed to.
        assert resident_bytes(cluster) - before_bytes < CACHE_BYTES + 236 * MIB
        assert all(ask(cluster, name, Accept_Encoding="identity")[2] == TEXT for name in names)


def test_long_accept_encoding_fields_do_not_grow_the_cache_without_bound(cluster: SupervisedCluster) -> None:
    with cluster.client() as client:
        client.put({f"/{number}.html": b"x" for number in range(100)})
    before_bytes = resident_bytes(cluster)
    for number in range(3_100):
        assert ask(cluster, f"/{number % 100}.html", Accept_Encoding=f"x{number}" + "y" * 60_000)[0] == 200
    assert resident_bytes(cluster) - before_bytes < 100 * MIB
