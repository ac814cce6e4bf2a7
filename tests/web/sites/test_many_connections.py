"""Thousands of clients that stay connected and ask for nothing: everybody else is served as before."""

import resource
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.support.launcher.launch import NodeCluster, launch
from tests.support.waiting import WITHIN_S
from tests.web.server.scripts import running_script
from tests.web.sites.client import ask

#: What processes are usually started with.
USUAL_FILES = 1024

#: Where nothing is asked for, nobody is let go: what the test sees does not depend on how long it takes.
APP = """
from dws.web.server import http1
from dws.web.server import server
from patterns.zeromq.process import prepare_process

class App:
    async def __rsgi__(self, scope, proto): proto.response_str(200, [], "here")

http1.IDLE_S = 3600.0
prepare_process()
server.run_loop(server.serve_http(App(), server.listen("127.0.0.1", 0), lambda port: print(port, flush=True)))
"""


@contextmanager
def soft_limit(files: int) -> Iterator[None]:
    """For this process, and for those that it starts meanwhile."""
    before, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, most))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (before, most))


@contextmanager
def connected(port: int, count: int, sends: bytes = b"") -> Iterator[list[socket.socket]]:
    """So many connections of this machine to itself; each has sent this and got an answer to it."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    # The server needs two for each, see dws/web/server/server.py.
    if most < 2 * count + USUAL_FILES:
        pytest.skip(f"this user may open {most} files, and this needs more")
    with soft_limit(most), ExitStack() as opened:
        clients = []
        for _ in range(count):
            client = opened.enter_context(socket.create_connection(("127.0.0.1", port), WITHIN_S))
            client.sendall(sends)
            clients.append(client)
        for client in clients if sends else ():
            assert client.recv(65_536).startswith(b"HTTP/1.1 200 ")
        yield clients


@pytest.mark.slow
def test_idle_connections_do_not_block_a_new_client() -> None:
    with (
        soft_limit(USUAL_FILES),
        running_script(APP) as (_, port),
        connected(port, 4200, b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"),
    ):
        assert ask(f"http://127.0.0.1:{port}/").body == b"here"


@pytest.mark.slow
def test_a_cluster_survives_idle_clients_at_all_its_ports(tmp_path: Path) -> None:
    """Though it is started with the usual limit of open files."""
    with soft_limit(USUAL_FILES), launch(tmp_path, layout=NodeCluster) as cluster:
        for name in cluster.nodes:
            port = int(cluster.nodes[name].endpoint.rpartition(":")[2])
            with connected(port, USUAL_FILES + 100), cluster.client() as client:
                client.put({"/met-at": name.encode()})
                assert client.get("/met-at") == name.encode()
            assert cluster.is_running(name), cluster.log(name)
        cluster.wait_alive(*cluster.webservers)
