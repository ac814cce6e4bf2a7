"""HTTP requests to one etcd member, and the meaning of their errors.

Timeouts count only idle time, so large transfers can complete on a slow link.
"""

import select
import socket
import ssl
import threading
from binascii import b2a_base64
from collections.abc import Mapping
from contextlib import suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from typing import Final, TypeVar

import msgspec
from msgspec import Struct

from dws.errors import ConfigError, DwsError, Full, Refused, Unreachable
from dws.protocol.addresses import is_loopback
from dws.runtime.tls_client import client_context
from dws.stores.etcd.address import EtcdAddress
from patterns.address import Address
from patterns.zeromq.resolver import known_addresses

_IDLE_CONNECTIONS_MAX: Final = 16
_BLOCK_BYTES: Final = 16 << 10

#: The gRPC codes of temporary failures: cancelled, unknown, deadline exceeded, resource exhausted, internal
#: and unavailable. All other codes are permanent errors.
_TEMPORARY_CODES: Final = (1, 2, 4, 8, 13, 14)

Body = Mapping[str, object]
AnyReply = TypeVar("AnyReply", bound=Struct)


class Header(Struct, frozen=True):
    revision: int = 0
    cluster_id: int = 0
    member_id: int = 0


class Reply(Struct, frozen=True):
    """The common part of etcd's responses. etcd omits fields that are empty or false."""

    header: Header


class Done(Struct, frozen=True):
    """A response whose content does not matter. Some maintenance responses do not even have a header."""


class _ErrorBody(Struct, frozen=True):
    message: str
    code: int


class Unavailable(Unreachable):
    """An etcd member did not respond or failed temporarily. If `was_sent`, the request may take effect."""

    def __init__(self, text: str, was_sent: bool = True) -> None:
        super().__init__(text)
        self.was_sent = was_sent


def base64(value: bytes) -> str:
    return b2a_base64(value, newline=False).decode()


def probe_read(address: EtcdAddress) -> Body:
    """Return the cheapest range request that a member can answer only with the help of a majority."""
    return {"key": base64(f"{address.prefix}/".encode()), "count_only": True}


def tls_context(address: EtcdAddress) -> ssl.SSLContext:
    """Load the TLS files of an `etcds://` address. Raise ConfigError if they are unusable."""
    try:
        context = client_context(address.ca)
        if address.cert:
            context.load_cert_chain(address.cert, address.key, password="")
    except OSError as error:
        files = ", ".join(filter(None, (address.ca, address.cert, address.key)))
        raise ConfigError(f"etcd's TLS files must be readable, unencrypted PEM ({files}): {error}") from None
    return context


class MemberLink:
    """A thread-safe pool of connections to the member at `address`, with the TLS settings of `cluster`."""

    def __init__(self, address: Address, cluster: EtcdAddress) -> None:
        self.address = address
        self._cluster = cluster
        self._lock = threading.Lock()
        self._idle: list[HTTPConnection] = []
        self._is_closed = False

    def call(self, path: str, body: Body, kind: type[AnyReply], connect_s: float, read_s: float) -> AnyReply:
        """Send one request and return its response. Raises Unavailable, Full or Refused."""
        content = self._exchange("POST", f"/v3/{path}", msgspec.json.encode(body), connect_s, read_s)
        try:
            return msgspec.json.decode(content, type=kind, strict=False)
        except msgspec.DecodeError as error:
            raise Unavailable(f"not a valid etcd response: {error}") from None

    def metrics(self, timeout_s: float) -> bytes:
        """Return the member's metrics in the text format of Prometheus."""
        return self._exchange("GET", "/metrics", b"", timeout_s, timeout_s)

    def close(self) -> None:
        """Close the idle connections now, and the others when their requests end."""
        self._is_closed = True
        self._close_idle()

    def _exchange(self, method: str, path: str, body: bytes, connect_s: float, read_s: float) -> bytes:
        connection = self._take_idle() or self._connect(connect_s)
        # The timeout applies to each block instead of to the whole body.
        blocks = (body[start : start + _BLOCK_BYTES] for start in range(0, len(body), _BLOCK_BYTES))
        try:
            connection.sock.settimeout(read_s)
            connection.request(method, path, blocks, {"Content-Length": str(len(body))})
            with connection.getresponse() as response:
                content = response.read()
        except (OSError, HTTPException) as error:
            connection.close()
            # If the member's host has lost power, the other connections are broken too, but look open.
            self._close_idle()
            raise Unavailable(_error_text(error, f"no response within {read_s:.2g} s")) from None
        self._release(connection)
        if response.status != HTTPStatus.OK:
            raise _response_error(content.decode(errors="replace"))
        return content

    def _connect(self, timeout_s: float) -> HTTPConnection:
        host = self.address.host
        # Against DNS rebinding, a local etcd without TLS accepts only a few names, also behind a forwarder.
        name = "localhost" if is_loopback(host) and not self._cluster.is_secure else host
        connection = HTTPConnection(name, self.address.port, timeout=timeout_s)
        try:
            connection.sock = _open_socket(self.address, timeout_s)
            connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if self._cluster.is_secure:
                # The files are read for each connection, so that renewed certificates need no restart.
                context = tls_context(self._cluster)
                connection.sock = context.wrap_socket(connection.sock, server_hostname=host)
        except (OSError, ConfigError) as error:
            connection.close()
            text = _error_text(error, f"connect timed out after {timeout_s:.2g} s")
            raise Unavailable(text, was_sent=False) from None
        return connection

    def _take_idle(self) -> HTTPConnection | None:
        with self._lock:
            while self._idle:
                connection = self._idle.pop()
                # An idle connection is readable only if etcd has closed it.
                readable = select.poll()
                readable.register(connection.sock, select.POLLIN)
                if not readable.poll(0):
                    return connection
                connection.close()
        return None

    def _release(self, connection: HTTPConnection) -> None:
        with self._lock:
            if self._is_closed or connection.sock is None or len(self._idle) >= _IDLE_CONNECTIONS_MAX:
                connection.close()
            else:
                self._idle.append(connection)

    def _close_idle(self) -> None:
        with self._lock:
            while self._idle:
                self._idle.pop().close()


def _open_socket(address: Address, timeout_s: float) -> socket.socket:
    """Connect to one of the host's last known IP addresses, so that a DNS outage causes no delay."""
    *others, last = known_addresses(address.host, timeout_s)
    for each in others:
        with suppress(OSError):  # the error of the last address is reported
            return socket.create_connection((each, address.port), timeout_s)
    return socket.create_connection((last, address.port), timeout_s)


def _error_text(error: Exception, timeout_text: str) -> str:
    if isinstance(error, TimeoutError):
        return timeout_text
    if isinstance(error, ssl.SSLEOFError | ConnectionResetError | BrokenPipeError):
        # Which of these a closed connection raises depends on timing, and etcd's own error may be lost.
        return "etcd closed the connection: it has stopped, or requires TLS or a different certificate"
    if isinstance(error, HTTPException):
        return f"not a valid etcd response: {error!r:.200}"
    return getattr(error, "strerror", None) or str(error)


def _response_error(detail: str) -> DwsError:
    """Convert the body of an etcd error response into an exception."""
    try:
        decoded = msgspec.json.decode(detail, type=_ErrorBody)
    except msgspec.DecodeError:
        return Unavailable(f"not a valid etcd response: {detail[:200].strip()!r}")
    if "space exceeded" in decoded.message:
        return Full(
            f"etcd is full ({decoded.message}). `etcdctl alarm list` shows where; compact and defragment it"
            " (`etcdctl compact REVISION`, `etcdctl defrag --cluster`), then `etcdctl alarm disarm`."
            " An etcd that `dws host run` manages does this by itself"
        )
    if "not supported for learner" in decoded.message:
        return Unavailable(decoded.message, was_sent=False)
    if decoded.code in _TEMPORARY_CODES and "larger than max" not in decoded.message:
        return Unavailable(decoded.message)
    return Refused(f"etcd rejected the request: {decoded.message}")
