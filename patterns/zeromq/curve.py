"""CURVE key pairs and socket options, for authenticated and encrypted connections.

Authorization is done by the context's ZAP handler (zap.py), which must exist before a server socket is bound.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, Self

import zmq
from zmq.utils import z85

#: A function that sets a socket's CURVE keys before the socket connects or binds.
Secure = Callable[["zmq.Socket[bytes]"], None]

#: pyzmq defines this option only if libzmq was built with its draft API.
_ZAP_ENFORCE_DOMAIN: Final = 93


@dataclass(frozen=True)
class KeyPair:
    """A CURVE public key and secret key, both Z85-encoded as ZeroMQ expects."""

    public: bytes
    secret: bytes = field(repr=False)

    @classmethod
    def of(cls, secret: bytes) -> Self:
        """Derive the key pair deterministically from a 32-byte secret."""
        text = z85.encode(secret)
        return cls(zmq.curve_public(text), text)


def dial(socket: "zmq.Socket[bytes]", server: bytes, own: KeyPair) -> None:
    """Configure CURVE encryption on a client socket, trusting only the server public key `server`."""
    socket.setsockopt(zmq.CURVE_SERVERKEY, server)
    socket.setsockopt(zmq.CURVE_PUBLICKEY, own.public)
    socket.setsockopt(zmq.CURVE_SECRETKEY, own.secret)


def listen(socket: "zmq.Socket[bytes]", own: KeyPair, domain: str) -> None:
    """Configure CURVE encryption on a server socket. The ZAP (authentication) handler vets each client."""
    socket.setsockopt(zmq.CURVE_SECRETKEY, own.secret)
    socket.setsockopt(zmq.CURVE_SERVER, 1)
    _authenticate(socket, domain)


def dial_unencrypted(socket: "zmq.Socket[bytes]", own: KeyPair) -> None:
    """Authenticate by sending the secret key itself. Use this only on a Unix socket of the key's owner."""
    socket.setsockopt(zmq.PLAIN_USERNAME, own.public)
    socket.setsockopt(zmq.PLAIN_PASSWORD, z85.decode(own.secret))


def listen_unencrypted(socket: "zmq.Socket[bytes]", domain: str) -> None:
    """Make the socket's later binds accept `dial_unencrypted`. Its earlier binds keep their encryption."""
    socket.setsockopt(zmq.PLAIN_SERVER, 1)
    _authenticate(socket, domain)


def _authenticate(socket: "zmq.Socket[bytes]", domain: str) -> None:
    socket.setsockopt(zmq.ZAP_DOMAIN, domain.encode())
    # Without this option, a context with no ZAP handler would accept every peer.
    socket.setsockopt(_ZAP_ENFORCE_DOMAIN, 1)
