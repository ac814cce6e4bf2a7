"""An aiohttp client that adds nothing to requests, changes nothing in responses and remembers no visitor."""

import os
import socket
from typing import Final

import aiohttp

from dws.protocol.limits import KIB

CONNECT_TIMEOUT_S: Final = 5.0
#: Servers close idle connections, gunicorn after 2 s and Node.js after 5 s. A request that is sent at that
#: moment is lost, so connections are not reused for as long.
_REUSE_S: Final = 1.0
_HEADER_MAX_BYTES: Final = 64 * KIB
_TCP_TIMEOUT_MAX_S: Final = 86_400.0


def new_connector(stalled_s: float) -> aiohttp.TCPConnector:
    """Return a connection pool. A connection breaks if the upstream accepts no data for `stalled_s`."""
    stalled_ms = int(min(stalled_s, _TCP_TIMEOUT_MAX_S) * 1000)

    def new_socket(address: aiohttp.AddrInfoType) -> socket.socket:
        new = socket.socket(*address[:3])
        # Without this timeout, even a closed connection would wait forever to send its buffered data.
        new.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, stalled_ms)
        # Keepalive probes end a silent stream whose upstream host has vanished.
        new.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        new.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 30)
        return new

    # The app worker already limits the number of requests.
    return aiohttp.TCPConnector(limit=0, keepalive_timeout=_REUSE_S, socket_factory=new_socket)


def new_session(
    connector: aiohttp.TCPConnector, *middlewares: aiohttp.ClientMiddlewareType
) -> aiohttp.ClientSession:
    return aiohttp.ClientSession(
        connector=connector,
        connector_owner=False,
        middlewares=middlewares,
        cookie_jar=aiohttp.DummyCookieJar(),
        auto_decompress=False,
        trust_env=False,
        skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
        # The app worker limits the wait for a response. After that, an event stream may be silent for long.
        timeout=aiohttp.ClientTimeout(total=None, connect=CONNECT_TIMEOUT_S),
        # aiohttp stops reading when it holds more than twice this size.
        read_bufsize=4 * KIB,
        max_field_size=_HEADER_MAX_BYTES,
    )


def is_connect_failure(error: BaseException | None) -> bool:
    """Return True if the upstream accepted no connection, so that it cannot have received the request."""
    failures = aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError
    return isinstance(error, failures) and not isinstance(error, aiohttp.ClientSSLError)


def describe(error: aiohttp.ClientError) -> str:
    """Return what went wrong as one line. aiohttp's own texts contain the query, which may hold secrets."""
    match error:
        case aiohttp.ClientConnectorCertificateError():
            return f"{error.certificate_error}; to trust a private authority, set SSL_CERT_FILE"
        case aiohttp.ClientSSLError():
            return f"TLS failed: {error.os_error}; if the server does not use TLS, use http://"
        case aiohttp.ClientConnectorError():
            return f"cannot connect: {error.os_error}; check that the server runs at this address"
        case aiohttp.ConnectionTimeoutError():
            return f"cannot connect within {CONNECT_TIMEOUT_S:g} s"
        case aiohttp.ServerDisconnectedError():
            return "it closed the connection without a response"
        case aiohttp.ClientPayloadError():
            return "its response body is incomplete"
        case aiohttp.ClientResponseError():
            return f"its response is invalid: {' '.join(error.message.split())[:200]}"
        case OSError(errno=int(number)):
            return f"the connection broke: {os.strerror(number)}"
    return f"the connection broke: {type(error).__name__}"
