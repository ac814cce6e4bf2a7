"""Connects to a gateway: through the user's proxy, with TLS, and at whichever of its addresses works."""

import os
import socket
import ssl
import time
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import ExitStack
from functools import partial
from http.client import HTTPConnection, HTTPException
from math import inf
from typing import Final, Protocol, TypeAlias, TypeVar
from urllib.parse import urlsplit

from dws.errors import GatewayUnreachable, NotAllowed, Unreachable
from dws.protocol.limits import KIB
from dws.runtime.background import in_background
from dws.sdk.tunnel.forward_proxy import Proxy, open_stream, parse_proxy, proxy_url
from dws.sdk.tunnel.trust import tls_context, tls_error
from patterns.zeromq.resolver import UNKNOWN_HOST

#: How long an address is tried alone before the next one joins it, as in Happy Eyeballs (RFC 8305).
_HEAD_START_S: Final = 0.25
#: How long the other addresses may take once one has denied access.
_AFTER_DENIAL_S: Final = 1.5
#: A socket's timeout limits a whole `sendall`, so a body is sent in blocks that any line carries in time.
_BLOCK_BYTES: Final = 64 * KIB
_THREAD_NAME: Final = "dws-dial"


class _Closable(Protocol):
    def close(self) -> None: ...


_Opened = TypeVar("_Opened", bound=_Closable)
#: Opens a new connection to one address of the gateway.
Connect: TypeAlias = Callable[[], socket.socket]


class Dialer:
    """Opens connections to the gateway at `url`. Several threads may use it."""

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        self._url = url
        self._is_secure = parts.scheme == "https"
        self._host = parts.hostname or ""
        self._port = parts.port or (443 if self._is_secure else 80)
        self._proxy_url = proxy_url(self._host, self._port, os.environ) if self._is_secure else ""
        self._preferred = ""
        self._failed_at: dict[str, float] = {}

    def avoid_latest_address(self) -> None:
        """Move the address of the latest connection from the first place to the last."""
        self._failed_at[self._preferred] = time.monotonic()
        self._preferred = ""

    def open(self, greet: Callable[[Connect, bool], _Opened], timeout_s: float) -> _Opened:
        """Call `greet` for one address after another, with overlap, and return the first result.

        `greet` rejects an address by raising an error. Its second argument is True if the address is one of
        several and has not proved itself. Raises GatewayUnreachable if another attempt may succeed, and any
        other DwsError if not.
        """
        proxy = parse_proxy(self._proxy_url, self._host) if self._proxy_url else None
        # The roots load while DNS and TCP wait for the network.
        context = in_background(tls_context, _THREAD_NAME) if self._is_secure else None
        try:
            addresses = self._look_up(proxy.host if proxy else self._host)

            def attempt(address: str) -> _Opened:
                is_in_doubt = len(addresses) > 1 and address != self._preferred
                return greet(partial(self._connect, address, proxy, context, timeout_s), is_in_doubt)

            self._preferred, opened = _race(addresses, attempt, timeout_s)
        except (OSError, HTTPException) as error:
            raise no_answer(f"{self._url} through {proxy}" if proxy else self._url, error) from None
        finally:
            if context:
                wait([context])  # a program can crash if it exits while a thread is inside OpenSSL
        return opened

    def http_over(self, stream: socket.socket) -> HTTPConnection:
        """Return an HTTP client that owns `stream`."""
        connection = HTTPConnection(self._host, self._port, blocksize=_BLOCK_BYTES)
        connection.default_port = 443 if self._is_secure else 80
        connection.auto_open = False  # it would reconnect without TLS
        connection.sock = stream
        return connection

    def _look_up(self, host: str) -> list[str]:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        addresses = dict.fromkeys(str(each[4][0]) for each in found)
        failed_at = self._failed_at = {each: self._failed_at.get(each, -inf) for each in addresses}
        return sorted(addresses, key=lambda each: (each != self._preferred, failed_at[each]))

    def _connect(
        self, address: str, proxy: Proxy | None, context: Future[ssl.SSLContext] | None, timeout_s: float
    ) -> socket.socket:
        with ExitStack() as stack:
            stream = stack.enter_context(open_stream(self._host, self._port, proxy, timeout_s, address))
            if context:
                try:
                    stream = context.result().wrap_socket(stream, server_hostname=self._host)
                except ssl.SSLError as error:
                    raise tls_error(self._url, error) or error from None
            stack.pop_all()
        return stream


def no_answer(where: str, error: OSError | HTTPException) -> Unreachable:
    """Return the error for a failed connection. It quotes nothing that the server has sent."""
    failure = f"no answer from {where}"
    if isinstance(error, socket.gaierror) and error.errno in UNKNOWN_HOST:
        text = f"{failure}: unknown host; check the name's spelling and its DNS records"
        return Unreachable(text, address=where)
    if not isinstance(error, OSError):
        text = f"{failure}: the reply is not valid HTTP; check the URL's scheme and port"
        return Unreachable(text, address=where)
    cause = "timed out" if isinstance(error, TimeoutError) else error.strerror or error
    return GatewayUnreachable(f"{failure}: {cause}; check the URL, your network and the server")


def _race(addresses: list[str], attempt: Callable[[str], _Opened], timeout_s: float) -> tuple[str, _Opened]:
    """Return the first address whose attempt succeeds, and its result. Otherwise raise the clearest error."""
    deadline = time.monotonic() + timeout_s
    head_start_s = min(_HEAD_START_S, timeout_s / 2 / len(addresses))
    untried = addresses[::-1]
    running: dict[Future[_Opened], str] = {}
    errors: list[BaseException] = []
    try:
        while (untried or running) and (left_s := deadline - time.monotonic()) > 0:
            if untried:
                address = untried.pop()
                running[in_background(partial(attempt, address), _THREAD_NAME)] = address
            for future in wait(running, head_start_s if untried else left_s, FIRST_COMPLETED).done:
                address = running.pop(future)
                if (error := future.exception()) is None:
                    return address, future.result()
                errors.append(error)
                if isinstance(error, NotAllowed):
                    deadline = min(deadline, time.monotonic() + _AFTER_DENIAL_S)
    finally:
        for future in running:
            future.add_done_callback(discard)
    raise max([*errors, TimeoutError()], key=_weight)


def _weight(error: BaseException) -> int:
    """Rank the errors of a name's addresses. Any answer says more than a failed connection does."""
    # A gateway that is busy is worth another attempt, even if another address is no gateway at all.
    kinds = {NotAllowed: 3, GatewayUnreachable: 2, OSError: 0}
    return next((weight for kind, weight in kinds.items() if isinstance(error, kind)), 1)


def discard(attempt: Future[_Opened]) -> None:
    """Close the result of a finished attempt that nobody waits for."""
    if attempt.exception() is None:
        attempt.result().close()
