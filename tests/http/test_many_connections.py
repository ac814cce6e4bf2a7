"""Thousands of clients that stay connected and ask for nothing: everybody else is served as before."""

import os
import resource
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.launcher.launch import NodeCluster
from tests.launcher.nodes import QUICK
from tests.waiting import until

#: What processes are usually started with.
USUAL_FILES = 1024
WITHIN_S = 60.0

#: Where nothing is asked for, nobody is let go: what the test sees does not depend on how long it takes.
APP = """
from dws.httpd import http1
from dws.httpd import server
from patterns.zeromq.process import prepare_process

class App:
    def __rsgi_init__(self, loop): pass
    def __rsgi_del__(self, loop): pass
    async def __rsgi__(self, scope, proto): proto.response_str(200, [], "here")

http1.IDLE_S = 3600.0
prepare_process()
server.run_http(App(), server.listen("127.0.0.1", 0), lambda port: print(port, flush=True))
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
    # The server needs two for each, see dws/httpd/server.py.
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


def get(port: int, path: str = "/") -> bytes:
    with socket.create_connection(("127.0.0.1", port), WITHIN_S) as client:
        client.sendall(f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".encode())
        return client.recv(65_536)


@pytest.mark.slow
def test_idle_connections_do_not_block_a_new_client() -> None:
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    command = [sys.executable, "-c", APP]
    with soft_limit(USUAL_FILES):
        process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment)
    try:
        assert process.stdout is not None
        port = int(process.stdout.readline())
        with connected(port, 4200, b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"):
            assert get(port).endswith(b"here")
    finally:
        process.kill()
        process.communicate()


@pytest.mark.slow
def test_a_cluster_survives_idle_clients_at_all_its_ports(tmp_path: Path) -> None:
    """Though it is started with the usual limit of open files."""
    cluster = NodeCluster(tmp_path, QUICK)
    try:
        with soft_limit(USUAL_FILES):
            cluster.begin(2)
        for name in cluster.nodes:
            port = int(cluster.nodes[name].endpoint.rpartition(":")[2])
            with connected(port, USUAL_FILES + 100), cluster.client() as client:
                client.put({"/met-at": name.encode()})
                assert client.get("/met-at") == name.encode()
            assert cluster.is_running(name), cluster.log(name)
        with cluster.client() as client:
            until(lambda: all(each.state == "alive" for each in client.status().servers), "all alive")
    finally:
        cluster.close()
