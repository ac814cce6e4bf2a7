"""CURVE key pairs derived from one secret that a server shares with its clients.

Guarantees
  - All traffic is encrypted. Server and client each accept only a peer that has the same secret.
  - Error messages never contain the secret.
Holders of the secret cannot be distinguished: each can send any request or impersonate the server.
"""

import hmac
import os
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import zmq

from patterns.zeromq import curve

#: A secret, or the Path of a file with it. Surrounding whitespace is ignored. None: no encryption or auth.
Key = str | bytes | Path | None

#: A recorded handshake allows offline guessing, so a short password is not enough.
_SECRET_MIN_BYTES: Final = 32
_DOMAIN: Final = "patterns.easy"


class Keys(NamedTuple):
    server: curve.KeyPair
    client: curve.KeyPair

    def listen(self, socket: "zmq.Socket[bytes]") -> None:
        curve.listen(socket, self.server, _DOMAIN)

    def dial(self, socket: "zmq.Socket[bytes]") -> None:
        curve.dial(socket, self.server.public, self.client)

    def admit(self, _domain: str, public: bytes, _address: str) -> str:
        """Return a user id if `public` is the expected CURVE client key, or "" to reject the client."""
        return "client" if hmac.compare_digest(public, self.client.public) else ""


def keys_of(key: Key) -> Keys | None:
    """Derive the server's and the client's CURVE key pairs from their shared secret, if there is one. Raises
    ValueError for an invalid secret, and OSError for an unreadable secret file."""
    if key is None:
        return None
    secret = _content(key)
    with suppress(UnicodeDecodeError):  # binary secrets are used unchanged
        secret = secret.decode("utf-8-sig").strip().encode()
    if len(secret) < _SECRET_MIN_BYTES:
        raise ValueError(
            f"key must be a secret of at least {_SECRET_MIN_BYTES} characters or the Path of a file with one,"
            f" got {len(secret)} characters; generate one with secrets.token_hex()"
        )
    server, client = (hmac.digest(secret, role, "sha256") for role in (b"server", b"client"))
    return Keys(curve.KeyPair.of(server), curve.KeyPair.of(client))


def _content(key: object) -> bytes:
    if isinstance(key, Path):
        return key.expanduser().read_bytes()
    if isinstance(key, bytes):
        return key
    if not isinstance(key, str):
        raise ValueError(f"key must be a str, bytes or a Path, got {type(key).__name__}")
    if os.path.isfile(os.path.expanduser(key)):
        raise ValueError("key is a file name, not a secret: pass it as Path(...) to read the file")
    return key.encode()
