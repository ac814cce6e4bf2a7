"""An HTTP server to put behind a proxy, and WSGI apps. Their responses show what they received."""

from collections.abc import Callable, Iterator
from contextlib import chdir, contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

if TYPE_CHECKING:
    from tests.support.launcher.launch import Cluster

#: The start of every response body.
BACKEND = b"app"
#: The text in a request that reveals each credential.
CREDENTIALS = {b"+token": "Bearer ", b"+password": "Basic ", b"+secret": "dws-preview="}


def body_for(request: str) -> bytes:
    return BACKEND + b"".join(name for name, text in CREDENTIALS.items() if text in request)


def app(environ: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
    headers = [value for name, value in environ.items() if name.startswith("HTTP_")]
    start_response("200 OK", [])
    return [body_for(f"{environ['QUERY_STRING']} {headers}")]


def echo_app(environ: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
    start_response("200 OK", [])
    path, query = quote(environ["SCRIPT_NAME"] + environ["PATH_INFO"]), environ["QUERY_STRING"]
    target = environ.get("RAW_URI", f"{path}?{query}" if query else path)
    return [f"{environ['REQUEST_METHOD']} {target}".encode() + environ["wsgi.input"].read()]


def serve_app(cluster: "Cluster", name: str, prefix: str, *flags: str, function: str = "app") -> None:
    """Start a node that serves one of this module's apps."""
    # Outside pytest, another installed package can have the name `tests`.
    with chdir(Path(__file__).parent):
        cluster.add(name, f"upstream:{function}", "--at", prefix, *flags, role="app").start()


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = body_for(f"{self.path} {self.headers}")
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
