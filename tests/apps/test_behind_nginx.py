"""Apps behind a reverse proxy: the visitor's address, broken streams and WebSockets."""

import http.client
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from websockets.sync.client import connect

from loadgen.bench.peers import Missing
from tests.apps.served import ServedApp
from tests.apps.test_served import answered
from tests.support.launcher.launch import Cluster
from tests.support.waiting import WITHIN_S, until
from tests.web.sites.client import ask
from tests.web.sites.nginx_front import Front

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", autouse=True)
def app(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with ServedApp(cluster, tmp_path_factory.mktemp("behind") / "log", "tried:app", "/behind"):
        answered(f"{cluster.gateway}/behind/x")
        yield


@pytest.fixture
def nginx(cluster: Cluster, tmp_path: Path) -> Iterator[str]:
    try:
        front = Front(tmp_path / "nginx", cluster.gateway)
    except Missing as error:
        pytest.skip(f"not installed: {error}")
    with front:
        yield front.url


def test_an_app_sees_the_visitors_address(nginx: str) -> None:
    visitor = http.client.HTTPConnection(urlsplit(nginx).netloc, timeout=WITHIN_S)
    visitor.source_address = ("127.0.0.9", 0)
    with closing(visitor):
        visitor.request("GET", "/behind/address", headers={"X-Forwarded-For": "203.0.113.66"})
        assert visitor.getresponse().read() == b"127.0.0.9"


def test_the_uptime_url_is_forwarded_but_the_status_is_not(nginx: str) -> None:
    assert ask(f"{nginx}/_dws/doctorz").status in (200, 503)
    assert ask(f"{nginx}/_dws/status").status == 403


def test_a_broken_stream_does_not_look_complete(nginx: str) -> None:
    with pytest.raises(http.client.IncompleteRead):
        ask(f"{nginx}/behind/breaks")


def test_a_websocket_opens(cluster: Cluster, nginx: str, tmp_path: Path) -> None:
    with ServedApp(cluster, tmp_path / "log", "compared:asgi", "/chat", "--name", "chat"):
        until(lambda: ask(f"{cluster.gateway}/chat/told/a").status == 200, "the gateway has found the app")
        with connect(f"{nginx.replace('http', 'ws')}/chat/", proxy=None, open_timeout=WITHIN_S) as websocket:
            websocket.send("hello")
            assert websocket.recv(WITHIN_S) == "hello"


def test_a_broken_stream_resets_an_http_1_0_connection(cluster: Cluster) -> None:
    url = urlsplit(cluster.gateway)
    with socket.create_connection((url.hostname, url.port), WITHIN_S) as proxy:
        proxy.sendall(b"GET /behind/breaks HTTP/1.0\r\n\r\n")
        with proxy.makefile("rb") as response, pytest.raises(ConnectionResetError):
            response.read()
