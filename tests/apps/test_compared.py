"""The same programs answer the same under dws and under gunicorn or uvicorn, header by header."""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import urlsplit

import pytest
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from tests.apps.served import HERE, ServedApp
from tests.support.launcher.launch import Cluster
from tests.support.waiting import WITHIN_S, until
from tests.web.sites.client import ask

pytestmark = pytest.mark.slow

#: What a server says of itself.
OWN_FIELDS = ("date", "server", "connection")
REQUESTS = {
    "a cookie in UTF-8": ("GET", "/told/a", {"Cookie": "session=1; name=José".encode()}, None),
    "every high byte": ("GET", "/told/a", {"X-Bytes": b"<%b>" % bytes(range(128, 256)), "X-Empty": ""}, None),
    "quoted slashes": ("GET", "/told/a%2Fb%2f%41%25;c?d=%2F&e=+", {}, None),
    "a path in UTF-8": ("GET", "/told/caf%C3%A9", {}, None),
    "a path in Latin-1": ("GET", "/told/caf%E9", {}, None),
    "a body": ("POST", "/told/a", {"Content-Type": "text/plain"}, b"\xff\x00"),
    "a long body in chunks": ("POST", "/told/a", {}, [b"a" * 300_000] * 2),
    "a download": ("GET", "/download", {}, None),
    "HEAD": ("HEAD", "/download", {}, None),
    "a range": ("GET", "/download", {"Range": "bytes=2-4"}, None),
    "not modified": ("GET", "/download", {"If-None-Match": '"1"'}, None),
    "a redirect": ("GET", "/moved", {}, None),
    "a stream": ("GET", "/stream", {}, None),
    "not found": ("GET", "/nothing", {}, None),
}


@contextmanager
def other_server(command: str, **env: str) -> Iterator[int]:
    """Its port. {} in the command stands for the listening socket."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        words = [sys.executable, "-m", *command.format(listener.fileno()).split()]
        process = subprocess.Popen(words, cwd=HERE, env=os.environ | env, pass_fds=[listener.fileno()])
        port = listener.getsockname()[1]
    with process:
        try:
            yield port
        finally:
            process.terminate()


@pytest.fixture(scope="module")
def ports(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, int]]:
    home = tmp_path_factory.mktemp("compared")
    with (
        other_server("gunicorn -b fd://{} compared:wsgi", SCRIPT_NAME="/wsgi", HOME=str(home)) as gunicorn,
        other_server("uvicorn --fd {} --ws websockets-sansio compared:asgi") as uvicorn,
        ServedApp(cluster, home / "wsgi.log", "compared:wsgi", "/wsgi"),
        ServedApp(cluster, home / "asgi.log", "compared:asgi", "/asgi"),
    ):
        port = urlsplit(cluster.gateway).port
        assert port is not None
        for path in ("/wsgi/download", "/asgi/download"):
            until(lambda path=path: answer(port, "GET", path, {}, None)[0] == 200, f"{path} is answered")
        yield {"dws": port, "wsgi": gunicorn, "asgi": uvicorn}


def by_name(fields: Any) -> list[tuple[str, str]]:
    """Fields of one name keep their order."""
    kept = [(name.lower(), value) for name, value in fields if name.lower() not in OWN_FIELDS]
    return sorted(kept, key=lambda field: field[0])


def answer(port: int, method: str, path: str, headers: Any, body: Any) -> tuple[int, Any, bytes]:
    got = ask(f"http://127.0.0.1:{port}{path}", method, body, Host="localhost", **headers)
    return got.status, by_name(got.headers.items()), got.body


def test_responses_match_those_of_gunicorn_and_uvicorn(ports: dict[str, int]) -> None:
    for kind in ("wsgi", "asgi"):
        for name, (method, path, *rest) in REQUESTS.items():
            ours, theirs = (answer(ports[each], method, f"/{kind}{path}", *rest) for each in ("dws", kind))
            assert theirs[0] < 500, (kind, name)
            if name == "a stream" and (length := ("content-length", str(len(ours[2])))) in ours[1]:
                # It had ended before its head went out, so dws knew its length.
                ours[1].remove(length)
                theirs[1].remove(("transfer-encoding", "chunked"))
            # Only dws would compress text for a client that accepts it.
            ours[1][:] = [it for it in ours[1] if it != ("vary", "Accept-Encoding")]
            assert ours == theirs, (kind, name)
    assert conversation(ports["dws"]) == conversation(ports["asgi"])


def conversation(port: int) -> list[Any]:
    with connect(
        "ws://localhost/asgi/a%2Fb?c=%20", sock=socket.create_connection(("127.0.0.1", port)),
        subprotocols=["one", "two"], compression=None, max_size=None, open_timeout=WITHIN_S,
    ) as websocket:  # fmt: skip
        fields = by_name(websocket.response.headers.raw_items())
        seen: list[Any] = [field for field in fields if field[0] != "sec-websocket-accept"]
        for message in ("scope", "", "José", ["in ", "parts"], bytes(range(256)) * 20_000):
            websocket.send(message)
            seen.append(websocket.recv(WITHIN_S))
        assert websocket.ping().wait(WITHIN_S)
        websocket.send("bye")
        with pytest.raises(ConnectionClosed) as closed:
            websocket.recv(WITHIN_S)
        return [*seen, closed.value.rcvd]
