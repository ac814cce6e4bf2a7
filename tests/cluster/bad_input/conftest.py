"""One cluster for all of this directory: a balancer and two web servers, real processes.

They take everything that is said here one after the other. After each test they still run and answer at once,
and every page is where it was (`unharmed`). A test that may leave a cluster damaged asks for `another`.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest
import zmq

import dws
from dws.protocol.messages import Ping, ServerRef, Stored
from tests.cluster.bad_input.line import AT_ONCE_S, PAGES, U64_MAX, Line, Sockets
from tests.support.launcher.launch import NodeCluster, launch, shared
from tests.support.waiting import until


@pytest.fixture(scope="module")
def cluster(request: pytest.FixtureRequest) -> NodeCluster:
    running = shared(request, lambda directory: launch(directory, layout=NodeCluster))
    running.admin.put(PAGES)
    return running


@pytest.fixture(scope="module")
def client(cluster: NodeCluster) -> Iterator[dws.Client]:
    """One that behaves, all the while."""
    with cluster.client(timeout_s=AT_ONCE_S) as client:
        yield client


@pytest.fixture(autouse=True)
def unharmed(request: pytest.FixtureRequest) -> Iterator[None]:
    """After each test on the cluster: nobody ended, and all pages are there, on both servers."""
    if "cluster" not in request.fixturenames:
        yield
        return
    cluster: NodeCluster = request.getfixturevalue("cluster")
    client: dws.Client = request.getfixturevalue("client")
    yield
    assert all(cluster.is_running(name) for name in cluster.nodes)

    def alive() -> set[str]:
        return {server.name for server in client.status().servers if server.state == "alive"}

    until(lambda: alive() >= {"web-1", "web-2"}, "web-1 and web-2 alive")
    assert client.get_many(list(PAGES)) == PAGES
    held = {stat.record.name: len(stat.holders) for stat in client.stat(list(PAGES)) if stat}
    assert held == dict.fromkeys(PAGES, 2)


@pytest.fixture(scope="module")
def realm(client: dws.Client) -> bytes:
    return client.status().cluster


@pytest.fixture
def to_clients(cluster: NodeCluster, sockets: Sockets, realm: bytes) -> Line:
    """The balancer, as clients reach it."""
    return Line(sockets(zmq.DEALER, connect=cluster.endpoint), realm, Ping())


@pytest.fixture
def to_servers(cluster: NodeCluster, sockets: Sockets, realm: bytes) -> Line:
    """The balancer, as web servers reach it. A stranger's report is answered: with `refused`."""
    return Line(
        sockets(zmq.DEALER, connect=f"tcp://127.0.0.1:{cluster.port + 1}"), realm, Stored(U64_MAX, [])
    )


@pytest.fixture
def to_pages(cluster: NodeCluster, sockets: Sockets, realm: bytes) -> Line:
    """The web server web-1."""
    return Line(sockets(zmq.DEALER, connect=cluster.nodes["web-1"].endpoint), realm, Ping())


@pytest.fixture(params=["to_clients", "to_servers", "to_pages"])
def line(cluster: NodeCluster, request: pytest.FixtureRequest) -> Line:
    """Each ROUTER in turn."""
    found: Line = request.getfixturevalue(request.param)
    return found


@pytest.fixture(scope="module")
def web_1(client: dws.Client) -> ServerRef:
    """web-1, which is never started again."""
    status = next(server for server in client.status().servers if server.name == "web-1")
    return ServerRef(status.number, status.name, status.endpoint, status.incarnation)


@pytest.fixture
def another(tmp_path: Path) -> Iterator[NodeCluster]:
    """A cluster that the test may leave damaged."""
    with launch(tmp_path, layout=NodeCluster) as running:
        yield running
