"""The benchmark's HTTP/1.1 client. It sends prepared requests, and checks their responses."""

import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from botocore.parsers import ResponseParserError

from dws.backup.stores.http_connection import HttpConnection
from loadgen.bench.peers import DriverFailed

#: The name that a TLS handshake asks for.
SERVER_NAME: Final = "site.localhost"
_TIMEOUT_S: Final = 120.0


class Request(NamedTuple):
    """A whole request, and the body and the status of the right response. With None, any body is right."""

    message: bytes
    expected_body: bytes | None = None
    status: int = 200


class Response(NamedTuple):
    """A response, with its body if none was expected, and the time since its request was due."""

    headers: dict[str, str]
    body: bytes
    wait_s: float


def head(method: str, target: str, headers: Mapping[str, str]) -> bytes:
    lines = [f"{method} {target} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
    return "\r\n".join([*lines, "", ""]).encode()


def get(url: str, expected_body: bytes | None = None, status: int = 200, **headers: str) -> Request:
    """Return a GET request. Underscores in the names of `headers` stand for hyphens."""
    parts, fields = urlsplit(url), {name.replace("_", "-"): value for name, value in headers.items()}
    return Request(head("GET", parts.path, {"host": parts.netloc} | fields), expected_body, status)


def tls_context() -> ssl.SSLContext:
    """Return a context for the benchmark's own servers, whose certificates were just self-signed."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    # A system's OpenSSL may prefer a larger curve, which costs a server far more than browsers' choices.
    context.set_ecdh_curve("prime256v1")
    return context


def send(
    url: str, requests: Iterable[Request], connections: int = 1, *, keeps_alive: bool = True,
    every_s: float = 0.0, is_over: Callable[[], bool] = lambda: False,
) -> list[Response]:  # fmt: skip
    """Send requests to the server at `url`, and return the responses in the same order.

    Raises DriverFailed if a request fails or a response is wrong. No request is repeated.

    Args:
        every_s: The interval at which requests are due. A stall thus counts for each delayed request.
        is_over: Ends the sending early, though not before the first response.
    """
    tls = tls_context() if url.startswith("https:") else None
    remaining, lock, began_at = enumerate(requests), threading.Lock(), time.monotonic()
    responses: dict[int, Response] = {}

    def take() -> tuple[int, Request] | None:
        with lock:
            return None if responses and is_over() else next(remaining, None)

    def work() -> None:
        while taken := take():
            connection = _connect(url, tls)
            try:
                while taken:
                    number, request = taken
                    responses[number] = _exchange(connection, request, began_at + number * every_s)
                    taken = take() if keeps_alive and connection.is_reusable else None
            finally:
                connection.close()

    try:
        with ThreadPoolExecutor(connections) as pool:
            for worker in [pool.submit(work) for _ in range(connections)]:
                worker.result()
    except (OSError, ResponseParserError) as error:
        raise DriverFailed(f"a request to {url} failed: {error!r}") from error
    return [responses[number] for number in sorted(responses)]


def time_requests(url: str, requests: Iterable[Request], connections: int) -> float:
    """Send the requests as fast as possible, and return the seconds that it took."""
    return max(response.wait_s for response in send(url, requests, connections))


def p99_ms(responses: list[Response]) -> float:
    return 1000 * sorted(response.wait_s for response in responses)[len(responses) * 99 // 100]


def _connect(url: str, tls: ssl.SSLContext | None) -> HttpConnection:
    parts = urlsplit(url)
    stream = socket.create_connection((parts.hostname, parts.port or 0), _TIMEOUT_S)
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return HttpConnection(tls.wrap_socket(stream, server_hostname=SERVER_NAME) if tls else stream, url)


def _exchange(connection: HttpConnection, request: Request, due_at: float) -> Response:
    if (early_s := due_at - time.monotonic()) > 0:
        time.sleep(early_s)
    connection.request(request.message)
    body = b"".join(iter(connection.read_piece, b""))
    wait_s = time.monotonic() - due_at
    # S3 reports the failure of a copy or of a multipart upload in a body with status 200.
    if connection.status != request.status or (request.status == 200 and b"<Error>" in body[:100]):
        problem = f"status {connection.status} and {body[:300]!r}, expected a plain {request.status}"
    elif request.expected_body not in (None, body):
        problem = "wrong content"
    else:
        return Response(connection.headers, body if request.expected_body is None else b"", wait_s)
    request_line = request.message[:300].splitlines()[0]
    raise DriverFailed(f"{connection.origin} answered {request_line!r} with {problem}")
