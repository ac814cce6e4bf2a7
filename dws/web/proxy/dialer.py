"""Opens connections to upstreams, and describes why that has failed."""

import asyncio
import mmap
import os
import socket
import ssl
from collections.abc import Callable
from functools import cache
from typing import Final

from dws.protocol.app_streams import PART_MAX_BYTES
from dws.protocol.messages import DOWN, FORBIDDEN, UpstreamReport
from dws.runtime.keepalive import keep_alive
from dws.runtime.tls_client import WRONG_NAME_CODES, client_context
from dws.tenancy.upstreams import UNIX, Upstream
from dws.web.proxy.connection import UpstreamConnection, UpstreamError
from dws.web.server.tls import Tls
from patterns.address import is_ip

CONNECT_TIMEOUT_S: Final = 5.0
#: How long one of several addresses may take, so that an unreachable IPv6 address leaves time for IPv4.
_ADDRESS_TIMEOUT_S: Final = 2.0

#: Returns why an IP address and port, or the path of a socket and 0, must not be connected to, or "".
Guard = Callable[[str, int], str]


class NotConnected(UpstreamError):
    """No upstream accepted a connection, so none can have received the request."""

    def __init__(self, text: str, state: str = DOWN, status: int = 502) -> None:
        super().__init__(text, status)
        self.report = UpstreamReport(state, text)


class Dialer:
    """The source of one thread's connections to upstreams, which share one buffer for reading."""

    def __init__(self) -> None:
        # A mapping takes memory only as far as it is used.
        self._buffer = memoryview(mmap.mmap(-1, PART_MAX_BYTES, mmap.MAP_PRIVATE))

    def new_connection(self, tls: Tls | None = None) -> UpstreamConnection:
        return UpstreamConnection(self._buffer, tls)

    async def connect(
        self, upstream: Upstream, guard: Guard = lambda address, port: "", *, verify_tls: bool = True
    ) -> UpstreamConnection:
        """Connect to an upstream. Raises NotConnected. This must run in a task."""
        tls = _client_context(verify_tls) if upstream.scheme == "https" else None
        return await self.connect_with(upstream, guard, tls, upstream.tls_name or upstream.host)

    async def connect_with(
        self, upstream: Upstream, guard: Guard, tls: ssl.SSLContext | None, tls_name: str
    ) -> UpstreamConnection:
        """Connect with the given TLS settings. The guard sees the very addresses that are connected to."""
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                if upstream.scheme == UNIX:
                    _check(guard, upstream.authority, 0)
                    return (await loop.create_unix_connection(self.new_connection, upstream.authority))[1]
                *first, last = addresses = await _resolve(upstream)
                for address in addresses:
                    _check(guard, address, upstream.port)
                for address in first:
                    try:
                        async with asyncio.timeout(_ADDRESS_TIMEOUT_S):
                            return await self._open(address, upstream.port, tls, tls_name)
                    except ssl.SSLError:
                        raise
                    except OSError:
                        continue  # the last address reports the error
                return await self._open(last, upstream.port, tls, tls_name)
        except (OSError, UnicodeError) as error:
            raise NotConnected(_describe(error)) from None

    async def _open(
        self, address: str, port: int, tls: ssl.SSLContext | None, name: str
    ) -> UpstreamConnection:
        transport, connection = await asyncio.get_running_loop().create_connection(
            lambda: self.new_connection(Tls(tls, name) if tls else None), address, port
        )
        if not transport.is_closing():
            keep_alive(transport.get_extra_info("socket"))
        await connection.handshake()
        return connection


async def _resolve(upstream: Upstream) -> list[str]:
    if is_ip(host := upstream.host):
        return [host]
    found = await asyncio.get_running_loop().getaddrinfo(host, upstream.port, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(str(address[0]) for *_, address in found))


def _check(guard: Guard, address: str, port: int) -> None:
    if reason := guard(address, port):
        raise NotConnected(reason, FORBIDDEN)


@cache
def _client_context(verifies: bool) -> ssl.SSLContext:
    context = client_context()
    if not verifies:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def _describe(error: OSError | UnicodeError) -> str:
    match error:
        case ssl.SSLCertVerificationError(verify_code=code) if code in WRONG_NAME_CODES:
            return f"certificate verify failed: {error.verify_message} --tls-name gives the name to expect"
        case ssl.SSLCertVerificationError():
            return f"certificate verify failed: {error.verify_message}; SSL_CERT_FILE can name its authority"
        case ssl.SSLError():
            return f"TLS failed: {error.reason or error}; if the server does not use TLS, use http://"
        case socket.gaierror() | UnicodeError():
            return "its name cannot be resolved"
        case TimeoutError():
            return f"cannot connect within {CONNECT_TIMEOUT_S:g} s"
        case OSError(errno=int(number)):
            return f"cannot connect: {os.strerror(number)}"
    return "it closed the connection during the TLS handshake"
