"""One secret, shared by a server and its clients, from which both derive their CURVE key pairs.

Guarantees
  - All that is sent is encrypted. A server admits only clients with its secret, and the other way round.
  - No message of an error shows the secret.
What it cannot promise: to tell those apart that have it. Each of them may ask anything, or be the server.
"""

import hmac
import os
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import zmq

from patterns.zeromq import curve

#: The secret, or a file that has it. White space around it does not count. None: in the clear, for everybody.
Key = str | bytes | Path | None

#: A recorded handshake lets anybody try secrets at leisure, so a password will not do.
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
        """For a ZapHandler."""
        return "client" if hmac.compare_digest(public, self.client.public) else ""


def keys_of(key: Key) -> Keys | None:
    """ValueError if it is no secret; OSError if its file cannot be read."""
    if key is None:
        return None
    secret = _content(key)
    with suppress(UnicodeDecodeError):  # random bytes are taken as they are
        secret = secret.decode("utf-8-sig").strip().encode()
    if len(secret) < _SECRET_MIN_BYTES:
        raise ValueError(
            f"wanted for key a secret of at least {_SECRET_MIN_BYTES} characters or the Path of one, not "
            f"{len(secret)} characters; secrets.token_hex() makes one"
        )
    server, client = (hmac.digest(secret, role, "sha256") for role in (b"server", b"client"))
    return Keys(curve.KeyPair.of(server), curve.KeyPair.of(client))


def _content(key: object) -> bytes:
    if isinstance(key, Path):
        return key.expanduser().read_bytes()
    if isinstance(key, bytes):
        return key
    if not isinstance(key, str):
        raise ValueError(f"wanted for key a str, bytes or a Path, not {type(key).__name__}")
    if os.path.isfile(os.path.expanduser(key)):
        raise ValueError("key is the name of a file, which is no secret: give it as Path(…) to have it read")
    return key.encode()
