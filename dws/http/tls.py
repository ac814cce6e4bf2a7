"""TLS of one connection as bytes in and bytes out, by OpenSSL.

The loop's own TLS would hide the first bytes, by which plain HTTP is recognised, and cuts off a slow reader
of the last answer. What must not live here: sockets, and which certificate is shown (certificates.py).
"""

import ssl
from contextlib import suppress
from typing import Final

from dws.limits import KIB

_RECORD_BYTES: Final = 16 * KIB


class Tls:
    def __init__(self, context: ssl.SSLContext) -> None:
        self.is_begun = False
        self.has_ended = False
        """Whether the client has said that nothing follows."""
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._session = context.wrap_bio(self._incoming, self._outgoing, server_side=True)

    def decrypt(self, data: bytes) -> bytes:
        """Also does the handshake: `pending` is to be sent afterwards. Raises ssl.SSLError."""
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
        """Empty before the handshake's end. The client's own is not waited for."""
        with suppress(ssl.SSLError):
            self._session.unwrap()
        return self.pending()
