"""An HTTP server to put behind a proxy. Its response names the credentials that it received."""

from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

#: The start of every response body.
BACKEND = b"app"
#: The text in a request that reveals each credential.
CREDENTIALS = {b"+token": "Bearer ", b"+password": "Basic ", b"+secret": "dws-preview="}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        request = f"{self.path} {self.headers}"
        body = BACKEND + b"".join(name for name, text in CREDENTIALS.items() if text in request)
        self.send_response_only(HTTPStatus.OK)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_PUT(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.do_GET()


@contextmanager
def running_upstream(port: int = 0) -> Iterator[str]:
    """Yield the server's URL."""
    with ThreadingHTTPServer(("127.0.0.1", port), Handler) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
