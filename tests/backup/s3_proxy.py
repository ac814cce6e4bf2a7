"""A proxy in front of a real MinIO, which injects faults or answers as another provider would."""

import re
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from msgspec.structs import replace

from dws.backup.stores.s3 import S3Store
from dws.backup.stores.s3_access import S3Location
from dws.backup.stores.s3_client import RetryPolicy
from tests.support.minio_server import S3Server

QUICK = RetryPolicy(attempts=3, first_delay_s=0.001)
#: The name of a fault in transit, or the status and the body of a made-up response.
Fault = str | tuple[int, str]


def error(status: int, code: str, message: str = "") -> Fault:
    return status, f"<Error><Code>{code}</Code><Message>{message}</Message></Error>"


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: "Proxy"

    def forward(self) -> None:
        self.close_connection = True
        self.server.header_names.append({name.lower() for name in self.headers})
        fault = self.server.faults.popleft() if self.server.faults else self.standing_fault()
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if isinstance(fault, tuple):
            self.respond(fault[0], [("Content-Length", str(len(fault[1])))], fault[1].encode())
            return
        with closing(HTTPConnection(self.server.minio.access.endpoint.removeprefix("http://"))) as upstream:
            upstream.request(self.command, self.path, body[::-1] if fault == "damage" else body, self.headers)
            response = upstream.getresponse()
            body = response.read()
        if fault != "drop":
            self.respond(response.status, response.getheaders(), body[:-9] if fault == "truncate" else body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = forward

    def standing_fault(self) -> Fault:
        line = f"{self.command} {self.path}"
        return next((it for pattern, it in self.server.rules.items() if re.search(pattern, line)), "")

    def respond(self, status: int, headers: list[tuple[str, str]], body: bytes) -> None:
        self.send_response_only(status)
        for name, value in (*headers, ("Connection", "close")):
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


class Proxy(ThreadingHTTPServer):
    """Applies one of `faults` to each request, until none is left, and then the first matching rule."""

    daemon_threads = False
    request_queue_size = 64

    def __init__(self, minio: S3Server) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.minio = minio
        self.location = S3Location(minio.bucket(), "backups")
        self.faults: deque[Fault] = deque()
        self.rules: dict[str, Fault] = {}
        """Faults by a regular expression for the method and the URL."""
        self.header_names: list[set[str]] = []

    @contextmanager
    def running(self) -> Iterator[None]:
        thread = threading.Thread(target=self.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield
        finally:
            self.shutdown()
            thread.join()

    def store(self, retries: RetryPolicy = QUICK, **changes: str) -> closing[S3Store]:
        access = replace(self.minio.access, **{"endpoint": f"http://127.0.0.1:{self.server_port}"} | changes)
        return closing(S3Store(self.location, access, retries=retries))
