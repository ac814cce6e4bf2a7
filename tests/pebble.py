"""A certificate authority for tests, on loopback: pebble, its mock DNS server, and a proxy in front of it.

The proxy records each request, and lets a test inject failures. Debian's package is `pebble`.
"""

import json
import os
import shutil
import socket
import ssl
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPSConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from dws.httpd.server import listen
from loadgen.bench.self_signed import self_signed
from tests.waiting import until

needs_pebble = pytest.mark.skipif(not shutil.which("pebble"), reason="needs pebble (Debian: pebble)")

NEW_ACCOUNT, NEW_ORDER, CHALLENGE = "/sign-me-up", "/order-plz", "/chalZ/"
FINALIZE, DOWNLOAD = "/finalize-order/", "/certZ/"
Response = tuple[int, dict[str, str], bytes]


def free_port() -> int:
    """Return a free port below the ephemeral range, so that no outgoing connection takes it meanwhile."""
    with listen("127.0.0.1", 0) as listener:
        return listener.getsockname()[1]


class Pebble:
    """A running authority. Every name resolves to 127.0.0.1 unless `point` says otherwise.

    Attributes:
        directory: The URL of the ACME directory, behind the proxy.
        api_root: The certificate for connecting to that URL.
        root: The root of the certificates that it issues.
        http_port: The port on which it fetches HTTP-01 challenges.
        requests: The path of every request that pebble has accepted.
        before: Called with a request's path. If it returns a response, pebble never sees the request.
        after: Called with a request's path once pebble has accepted it, before the client gets the response.
    """

    def __init__(self, directory: Path, stack: ExitStack, lifetime_s: int) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.api_root, key = self_signed(directory / "api", "127.0.0.1")
        self.root = directory / "root.pem"
        self.requests: list[str] = []
        self.before: Callable[[str], Response | None] = lambda path: None
        self.after: Callable[[str], None] = lambda path: None
        self._trust = ssl.create_default_context(cafile=self.api_root)
        ports = {free_port() for _ in range(20)}
        self._port, management, dns, self._dns_management, self.http_port = list(ports)[:5]
        settings = {
            "listenAddress": f"127.0.0.1:{self._port}", "managementListenAddress": f"127.0.0.1:{management}",
            "certificate": str(self.api_root), "privateKey": str(key), "httpPort": self.http_port,
            "tlsPort": self.http_port, "certificateValidityPeriod": lifetime_s,
        }  # fmt: skip
        (directory / "pebble.json").write_text(json.dumps({"pebble": settings}))
        mock_dns = [
            "pebble-challtestsrv", "-dns01", f"127.0.0.1:{dns}", "-defaultIPv6", "", "-http01", "",
            "-https01", "", "-tlsalpn01", "", "-management", f"127.0.0.1:{self._dns_management}",
        ]  # fmt: skip
        pebble = ["pebble", "-config", str(directory / "pebble.json"), "-dnsserver", f"127.0.0.1:{dns}"]
        # By default, pebble adds random delays and failures to test its clients.
        quick = {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0", "PEBBLE_AUTHZREUSE": "0"}
        log = stack.enter_context((directory / "pebble.log").open("wb"))
        for command in (mock_dns, pebble):
            process = subprocess.Popen(command, stdout=log, stderr=log, env=os.environ | quick)
            stack.callback(process.wait)
            stack.callback(process.kill)
        for port in (self._port, management, self._dns_management):
            until(lambda port=port: _accepts(port), f"pebble listens on port {port}")
        self.root.write_bytes(self._send(management, "GET", "/roots/0", {}, b"")[2])
        self.directory = f"https://127.0.0.1:{self._start_proxy(key, stack)}/dir"

    @property
    def flags(self) -> list[str]:
        """The options that make a gateway order its certificates here."""
        trust = ["--acme-directory", self.directory, "--acme-ca", str(self.api_root)]
        return ["--acme", "admin@example.org", *trust]

    def count(self, step: str) -> int:
        return sum(path.startswith(step) for path in self.requests)

    def point(self, host: str, address: str) -> None:
        """Make `address` the only address of `host`."""
        for action in ("clear-a", "add-a"):
            with closing(HTTPConnection("127.0.0.1", self._dns_management, timeout=60)) as connection:
                connection.request("POST", f"/{action}", json.dumps({"host": host, "addresses": [address]}))
                assert connection.getresponse().status == 200

    def _send(self, port: int, method: str, path: str, headers: dict[str, str], body: bytes) -> Response:
        with closing(HTTPSConnection("127.0.0.1", port, timeout=60, context=self._trust)) as connection:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            fields = {name: ", ".join(response.headers.get_all(name)) for name in response.headers}
            return response.status, fields, response.read()

    def _forward(self, method: str, path: str, headers: dict[str, str], body: bytes) -> Response:
        if response := self.before(path):
            return response
        response = self._send(self._port, method, path, headers, body)
        if response[0] < 400:
            self.requests.append(path)
            self.after(path)
        return response

    def _start_proxy(self, key: Path, stack: ExitStack) -> int:
        forward, context = self._forward, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.api_root, key)

        class Handler(BaseHTTPRequestHandler):
            timeout = 60

            def handle(self) -> None:
                with suppress(OSError):  # tests kill the clients
                    super().handle()

            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers.get("content-length", 0)))
                status, headers, content = forward(self.command, self.path, dict(self.headers), body)
                self.send_response_only(status)
                for name in headers.keys() - {"Content-Length", "Transfer-Encoding"}:
                    self.send_header(name, headers[name])
                self.send_header("Content-Length", str(len(content)))
                self.end_headers()
                self.wfile.write(content)

            do_GET = do_HEAD = do_POST

        server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        stack.callback(thread.join)
        stack.callback(server.shutdown)
        return server.server_port


@contextmanager
def running_pebble(directory: Path, lifetime_s: int = 90 * 86_400) -> Iterator[Pebble]:
    with ExitStack() as stack:
        yield Pebble(directory, stack, lifetime_s)


def _accepts(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
