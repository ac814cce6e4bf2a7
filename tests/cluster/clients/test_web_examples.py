"""The FastAPI and Flask examples, started as they say, with many visitors at once and a real cluster."""

import os
import random
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from dws.protocol.limits import CHUNK_BYTES
from tests.support.launcher.launch import Cluster
from tests.support.waiting import until
from tests.web.sites.client import ask

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]
COMMANDS = {
    "fastapi": "uvicorn --app-dir examples files_fastapi:app --port 0",
    "flask": "flask --app examples/files_flask.py run --port 0",
    "gunicorn": "gunicorn --pythonpath examples files_flask:app --threads 4 --bind 127.0.0.1:0",
    "preload": "gunicorn --pythonpath examples files_flask:app --preload -w 2 --bind 127.0.0.1:0",
    "gevent": "gunicorn --pythonpath examples files_flask:app --preload -k gevent --bind 127.0.0.1:0",
}
VISITORS = 16
WITHIN_S = 120.0


@pytest.fixture(scope="module", params=COMMANDS)
def address(
    request: pytest.FixtureRequest, shared_cluster: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[str]:
    log = tmp_path_factory.mktemp(request.param) / "log"
    command = [sys.executable, "-m", *COMMANDS[request.param].split()]
    settings = {"DWS_BALANCER": shared_cluster.endpoint, "DWS_KEY": shared_cluster.key("write").line()}
    # gunicorn creates its control socket in XDG_RUNTIME_DIR.
    environment = os.environ | settings | {"XDG_RUNTIME_DIR": str(log.parent)}

    def announced() -> re.Match[str] | None:
        assert server.poll() is None, log.read_text("utf-8")
        return re.search(r"http://(127\.0\.0\.1:\d+)\D", log.read_text("utf-8"))

    with (
        log.open("wb") as file,
        subprocess.Popen(command, cwd=ROOT, env=environment, stdout=file, stderr=file) as server,
    ):
        try:
            yield until(announced, "the example listens")[1]
            server.terminate()
            server.wait(WITHIN_S)
        finally:
            server.kill()
    assert "Traceback" not in log.read_text("utf-8")


def send(address: str, method: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
    reply = ask(f"http://{address}{path}", method, body)
    return reply.status, reply.body


def test_concurrent_visitors_read_their_own_writes(address: str) -> None:
    def visit(number: int) -> None:
        path = f"/files/visitor/{number}"
        for size_bytes in (0, 100, 4096):
            body = random.Random(number).randbytes(size_bytes)
            assert send(address, "PUT", path, body) == (204, b"")
            assert send(address, "GET", path) == (200, body)
        assert send(address, "DELETE", path) == (204, b"")
        assert send(address, "GET", path)[0] == 404

    with ThreadPoolExecutor(VISITORS) as visitors:
        list(visitors.map(visit, range(VISITORS)))


def test_large_uploaded_file_is_stored_in_the_cluster_and_served(
    address: str, shared_cluster: Cluster
) -> None:
    body = random.Random(address).randbytes(2 * CHUNK_BYTES + 5)
    assert send(address, "PUT", "/files/large", body) == (204, b"")
    shared_cluster.check_stored("/files/large", body)
    assert send(address, "GET", "/files/large") == (200, body)


@pytest.mark.parametrize("size_bytes", [1000, 3 * CHUNK_BYTES])
def test_a_truncated_upload_leaves_the_page_unchanged(address: str, size_bytes: int) -> None:
    assert send(address, "PUT", "/files/kept", b"good") == (204, b"")
    with closing(HTTPConnection(address, timeout=WITHIN_S)) as connection:
        connection.request("PUT", "/files/kept", bytes(size_bytes // 2), {"Content-Length": str(size_bytes)})
        connection.sock.shutdown(socket.SHUT_WR)
        connection.sock.recv(1)  # Wait until the server answers or closes the connection.
    assert send(address, "GET", "/files/kept") == (200, b"good")


def test_a_bad_name_is_refused(address: str) -> None:
    assert send(address, "PUT", "/files/a%00b", b"x")[0] == 400
