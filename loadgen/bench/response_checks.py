"""Checks that a server answers the generated requests as intended, before it is measured.

wrk counts only statuses of 400 and above as errors. It would not notice a redirect or an uncompressed body.
"""

import socket
import ssl
from collections.abc import Collection, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPException, HTTPMessage, HTTPResponse
from typing import Final
from urllib.parse import urlsplit

from loadgen.bench.driving import DriverFailed
from loadgen.bench.traffic import Browsers

_TIMEOUT_S: Final = 30.0


@dataclass(frozen=True)
class Response:
    status: int
    headers: HTTPMessage
    body: bytes


def fetch(url: str, requests: Sequence[str]) -> list[Response]:
    """Send requests unchanged, one after the other on one connection, and return the responses."""
    responses = []
    try:
        with closing(_connect(url)) as connection:
            for request in requests:
                connection.sendall(request.encode())
                with HTTPResponse(connection) as response:
                    response.begin()
                    responses.append(Response(response.status, response.headers, response.read()))
    except (OSError, HTTPException) as error:
        raise DriverFailed(f"a request to {url} failed: {error!r}") from error
    return responses


def _connect(url: str) -> socket.socket:
    parts = urlsplit(url)
    connection = socket.create_connection((parts.hostname, parts.port or 0), _TIMEOUT_S)
    if parts.scheme != "https":
        return connection
    # The server is the benchmark's own, on loopback, with a certificate that was just self-signed.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context.wrap_socket(connection)


def check_files(browsers: Browsers, files: Mapping[str, bytes], compressed: Collection[str] = ()) -> None:
    """Request every file once.

    Raises DriverFailed unless each response is a 200 with an ETag, and has a compressed body for the paths in
    `compressed`, and either a compressed body or the file's bytes for the others.
    """
    traffic = browsers.traffic(list(files))
    responses = fetch(browsers.url, [traffic.request(number) for number in range(len(files))])
    for (path, content), response in zip(files.items(), responses, strict=True):
        url, headers = browsers.url + path, response.headers
        is_compressed = "Content-Encoding" in headers and 0 < len(response.body) < len(content)
        if response.status != 200:
            raise DriverFailed(f"{url} returned status {response.status}, expected 200")
        if path in compressed and not is_compressed:
            raise DriverFailed(f"{url} returned an uncompressed body, expected a compressed one")
        if not is_compressed and response.body != content:
            raise DriverFailed(f"{url} returned a body that differs from the file")
        if "ETag" not in headers:
            raise DriverFailed(f"{url} returned no ETag, so it cannot be revalidated")


def cookie_set_by(url: str, page: str) -> str:
    """Return the `name=value` pair that a released site sets when a new visitor opens one of its pages."""
    [response] = fetch(url, [Browsers(url, [page]).traffic([page]).request(0)])
    if "Set-Cookie" not in response.headers:
        raise DriverFailed(f"{url}{page} returned status {response.status} and no release cookie")
    return response.headers["Set-Cookie"].partition(";")[0]
