"""TLS for one connection, using OpenSSL with in-memory buffers.

The event loop's own TLS is not used because it hides the first bytes, which are needed to detect plain HTTP,
and it loses the last bytes of a connection that is read slowly or is reset. It also has no half-close.
"""

import socket
import ssl
from contextlib import suppress
from typing import Final

from dws.protocol.limits import KIB
from dws.web.server.budget import Claim
from patterns.address import plain_host

_RECORD_BYTES: Final = 16 * KIB
#: OpenSSL's buffers never shrink, so they get no more than this at a time.
_STEP_BYTES: Final = 2 * _RECORD_BYTES


class ServerSession(ssl.SSLObject):
    """A session that knows its socket, because a client sends no server name for an IP address."""

    descriptor = -1

    def local_address(self) -> str:
        borrowed = socket.socket(fileno=self.descriptor)
        try:
            return plain_host(borrowed.getsockname()[0])
        finally:
            borrowed.detach()


class Tls:
    """The server's side, or the client's side of a connection to `server_name`."""

    def __init__(self, context: ssl.SSLContext, server_name: str | None = None, descriptor: int = -1) -> None:
        self.is_begun = False
        self.has_ended = False
        """True once the peer has sent close_notify."""
        self.claim: Claim | None = None
        """The claim of the one request that also counts the encrypted piece that waits for the socket."""
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._session = context.wrap_bio(self._incoming, self._outgoing, server_name is None, server_name)
        if isinstance(self._session, ServerSession):
            self._session.descriptor = descriptor
        if server_name is not None:
            with suppress(ssl.SSLWantReadError):
                self._session.do_handshake()

    @property
    def is_established(self) -> bool:
        return self._session.version() is not None

    @property
    def is_http2(self) -> bool:
        """True if the client has chosen HTTP/2 in the handshake (ALPN)."""
        return self._session.selected_alpn_protocol() == "h2"

    def decrypt(self, data: bytes | memoryview) -> bytes:
        """Decrypt received bytes and advance the TLS handshake. Raises ssl.SSLError.

        This may produce TLS output, which the caller must take from `pending()` and send to the peer.
        """
        self.is_begun = True
        parts = []
        for start in range(0, len(data), _STEP_BYTES):
            self._incoming.write(data[start : start + _STEP_BYTES])
            try:
                while self._incoming.pending and not self.has_ended:
                    parts.append(self._session.read(_RECORD_BYTES))
                    self.has_ended = not parts[-1]
            except ssl.SSLWantReadError:
                pass  # the rest of the record comes later
            except ssl.SSLZeroReturnError:
                self.has_ended = True  # after this side's own close_notify
        return b"".join(parts)

    def encrypt(self, data: bytes | memoryview) -> list[bytes]:
        """Return the records for `data`, in parts, because joining them would copy them once more."""
        if 0 < len(data) <= _STEP_BYTES:
            self._session.write(data)
            return [self._outgoing.read()]
        view, parts = memoryview(data), []
        for start in range(0, len(view), _STEP_BYTES):
            self._session.write(view[start : start + _STEP_BYTES])
            parts.append(self._outgoing.read())
        return parts

    def pending(self) -> bytes:
        return self._outgoing.read()

    def close_notify(self) -> bytes:
        """Return the close_notify alert (empty during the handshake), without waiting for the peer's."""
        with suppress(ssl.SSLError):
            self._session.unwrap()
        return self.pending()
