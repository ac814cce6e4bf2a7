"""What the test authorities share: an HTTPS server that records each request, and can inject failures."""

import ssl
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from loadgen.bench.self_signed import self_signed
from tests.support.ports import free_port

NEW_ACCOUNT, NEW_ORDER, CHALLENGE = "/sign-me-up", "/order-plz", "/chalZ/"
FINALIZE, DOWNLOAD = "/finalize-order/", "/certZ/"
Response = tuple[int, dict[str, str], bytes]


class AcmeServer(ABC):
    """A running authority. Every name resolves to 127.0.0.1 unless `point` says otherwise.

    Attributes:
        directory: The URL of the ACME directory.
        api_root: The certificate for connecting to that URL.
        root: The root of the certificates that it issues.
        http_port: The port on which it fetches HTTP-01 challenges.
        requests: The path of every request that it has accepted.
        downloaded_at: The monotonic time of the last download of a certificate.
        before: Called with a request's path. If it returns a response, the request has no effect.
        after: Called with a request's path once it was accepted, before the client gets the response.
    """

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.api_root, self._api_key = self_signed(directory / "api", "127.0.0.1")
        self.root = directory / "root.pem"
        self.requests: list[str] = []
        self.downloaded_at = 0.0
        self.before: Callable[[str], Response | None] = lambda path: None
        self.after: Callable[[str], None] = lambda path: None
        self.http_port = free_port()
        self.directory = f"https://127.0.0.1:{self._listen(stack)}/dir"

    @property
    def flags(self) -> list[str]:
        """The options that make a gateway order its certificates here."""
        trust = ["--acme-directory", self.directory, "--acme-ca", str(self.api_root)]
        return ["--acme", "admin@example.org", *trust]

    def count(self, step: str) -> int:
        return sum(path.startswith(step) for path in self.requests)

    @abstractmethod
    def point(self, host: str, address: str) -> None:
        """Make `address` the only address of `host`."""

    @abstractmethod
    def respond(self, method: str, path: str, headers: dict[str, str], body: bytes) -> Response:
        """Answer an ACME request."""

    def _forward(self, method: str, path: str, headers: dict[str, str], body: bytes) -> Response:
        if response := self.before(path):
            return response
        response = self.respond(method, path, headers, body)
        if response[0] < 400:
            self.requests.append(path)
            if path.startswith(DOWNLOAD):
                self.downloaded_at = time.monotonic()
            self.after(path)
        return response

    def _listen(self, stack: ExitStack) -> int:
        forward, context = self._forward, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.api_root, self._api_key)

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
