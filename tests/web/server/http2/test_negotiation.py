"""Which protocol a real server process chooses in the TLS handshake."""

import socket
import ssl
import subprocess
import sys

import pytest

from tests.web.sites.certificates import made

SERVER = """
import sys
from pathlib import Path
from dws.web.server.certificates import Certificate
from dws.web.server import nghttp2
from dws.web.server.server import listen, run_loop, serve_http

case, pair = sys.argv[1], Certificate(*map(Path, sys.argv[2:]))
if case == "no library":
    nghttp2.FILE_NAME = "libmissing.so"
tls = {"context_for": lambda name: pair.load()[0]} if case == "by name" else {"certificate": pair}
announce = lambda port: print(port, flush=True)
run_loop(serve_http(None, listen("127.0.0.1", 0), announce, offers_http2=case != "off", **tls))
"""


def negotiate(port, root, offered):
    context = ssl.create_default_context(cafile=root)
    context.set_alpn_protocols(offered)
    with (
        socket.create_connection(("127.0.0.1", port)) as plain,
        context.wrap_socket(plain, server_hostname="localhost") as secure,
    ):
        return secure.selected_alpn_protocol()


@pytest.mark.parametrize(
    ("case", "expected"), [("file", "h2"), ("by name", "h2"), ("off", "http/1.1"), ("no library", "http/1.1")]
)
def test_server_prefers_http2_if_it_can(tmp_path, case, expected):
    root = made(tmp_path) / "one.pem"
    command = [sys.executable, "-c", SERVER, case, root, tmp_path / "one.key"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as server:
        try:
            port = int(server.stdout.readline())
            assert negotiate(port, root, ["http/1.1", "h2"]) == expected
            assert negotiate(port, root, ["http/1.1"]) == "http/1.1"
        finally:
            server.kill()
        assert ("apt install libnghttp2-14" in server.stderr.read()) == (case == "no library")
