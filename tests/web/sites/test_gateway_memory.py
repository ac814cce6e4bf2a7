"""Memory that anonymous clients can make a gateway hold: by not reading, or by long cache keys."""

import socket
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from urllib.parse import urlsplit

import psutil
import pytest

from dws.protocol.limits import CACHE_BYTES, KIB, MIB
from dws.web.base.content.bodies import TEXT_MAX
from tests.support.launcher.launch import Cluster, launch
from tests.support.waiting import WITHIN_S
from tests.web.sites.client import ask
from tests.web.sites.clusters import proxy_gateway

pytestmark = pytest.mark.slow

TEXT = b"0123456789abcde\n" * (TEXT_MAX // 16)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with launch(tmp_path_factory.mktemp("memory")) as running:
        yield running


@pytest.fixture
def gateway(cluster: Cluster) -> Iterator[str]:
    """A new gateway for each test, because a process reuses the memory that it has freed."""
    with proxy_gateway(cluster) as url:
        yield url


def resident_bytes(cluster: Cluster) -> int:
    return psutil.Process(cluster.node("proxy")["pid"]).memory_info().rss


@contextmanager
def stalled_readers(gateway: str, names: Iterable[str]) -> Iterator[None]:
    url = urlsplit(gateway)
    with ExitStack() as stack:
        for name in names:
            reader = stack.enter_context(socket.socket())
            reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * KIB)
            reader.settimeout(WITHIN_S)
            reader.connect((url.hostname, url.port))
            reader.sendall(f"GET {name} HTTP/1.1\r\nHost: h\r\nRange: bytes=1-\r\n\r\n".encode())
            assert reader.recv(12, socket.MSG_WAITALL) == b"HTTP/1.1 206"
        yield


def test_readers_of_a_range_share_one_copy(cluster: Cluster, gateway: str) -> None:
    cluster.admin.put({"/shared.txt": TEXT})
    assert ask(f"{gateway}/shared.txt")[2] == TEXT
    before_bytes = resident_bytes(cluster)
    with stalled_readers(gateway, ["/shared.txt"] * 40):
        assert resident_bytes(cluster) - before_bytes < 4 * TEXT_MAX


def test_gateway_memory_is_bounded_when_readers_of_evicted_pages_stall(
    cluster: Cluster, gateway: str
) -> None:
    # More than the cache holds, so that requests load their pages again.
    names = [f"/{number}.txt" for number in range(36)]
    for name in names:
        cluster.admin.put({name: TEXT})
    before_bytes = resident_bytes(cluster)
    with stalled_readers(gateway, names * 3):
        # The allowance is for the readers that are streamed to.
        assert resident_bytes(cluster) - before_bytes < CACHE_BYTES + 236 * MIB
        assert all(ask(gateway + name, Accept_Encoding="identity")[2] == TEXT for name in names)


def test_long_accept_encoding_fields_do_not_grow_the_cache_without_bound(
    cluster: Cluster, gateway: str
) -> None:
    cluster.admin.put({f"/{number}.html": b"x" for number in range(100)})
    before_bytes = resident_bytes(cluster)
    for number in range(3_100):
        assert ask(f"{gateway}/{number % 100}.html", Accept_Encoding=f"x{number}" + "y" * 60_000)[0] == 200
    assert resident_bytes(cluster) - before_bytes < 100 * MIB
