"""TLS for one connection, using OpenSSL with in-memory buffers.

The event loop's own TLS is not used because it hides the first bytes, which are needed to detect plain HTTP,
and it cuts off a client that reads the last response slowly.
"""

import ssl
from contextlib import suppress
from typing import Final

from dws.protocol.limits import KIB

_RECORD_BYTES: Final = 16 * KIB


class Tls:
    def __init__(self, context: ssl.SSLContext) -> None:
        self.is_begun = False
        self.has_ended = False
        """True once the client has sent close_notify."""
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._session = context.wrap_bio(self._incoming, self._outgoing, server_side=True)

    @property
    def is_http2(self) -> bool:
        """True if the client has chosen HTTP/2 in the handshake (ALPN)."""
        return self._session.selected_alpn_protocol() == "h2"

    def decrypt(self, data: bytes) -> bytes:
        """Decrypt received bytes and advance the TLS handshake. Raises ssl.SSLError.

        This may produce TLS output, which the caller must take from `pending()` and send to the client.
        """
        self.is_begun = True
        self._incoming.write(data)
        parts = []
        try:
            while self._incoming.pending and not self.has_ended:
                parts.append(self._session.read(_RECORD_BYTES))
                self.has_ended = not parts[-1]
        except ssl.SSLWantReadError:
            pass  # the rest of the record comes later
        return b"".join(parts)

    def encrypt(self, data: bytes | memoryview) -> bytes:
        self._session.write(data)
        return self.pending()

    def pending(self) -> bytes:
        return self._outgoing.read()

    def close_notify(self) -> bytes:
        """Return the close_notify alert (empty during the handshake), without waiting for the client's."""
        with suppress(ssl.SSLError):
            self._session.unwrap()
        return self.pending()
