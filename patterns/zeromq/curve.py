"""CURVE: the keys by which sockets know each other, and encrypt all that they send.

What lives here: key pairs, and what a socket is told of them. What must not: who may do what, and whose key
is whose: a server's context has a handler for that (zap.py), up before the socket is bound.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, Self

import zmq
from zmq.utils import z85

#: Gives a socket its keys, before it connects or binds.
Secure = Callable[["zmq.Socket[bytes]"], None]

#: pyzmq names it only where libzmq has drafts.
_ZAP_ENFORCE_DOMAIN: Final = 93


@dataclass(frozen=True)
class KeyPair:
    """Both as ZeroMQ takes them, in Z85."""

    public: bytes
    secret: bytes = field(repr=False)

    @classmethod
    def of(cls, secret: bytes) -> Self:
        """The pair that belongs to 32 secret bytes, always the same one."""
        text = z85.encode(secret)
        return cls(zmq.curve_public(text), text)


def dial(socket: "zmq.Socket[bytes]", server: bytes, own: KeyPair) -> None:
    """Connections made from now on are to the peer with the secret key of `server`, and to no other."""
    socket.setsockopt(zmq.CURVE_SERVERKEY, server)
    socket.setsockopt(zmq.CURVE_PUBLICKEY, own.public)
    socket.setsockopt(zmq.CURVE_SECRETKEY, own.secret)


def listen(socket: "zmq.Socket[bytes]", own: KeyPair, domain: str) -> None:
    """Take connections only from peers that the context's handler admits to this domain."""
    socket.setsockopt(zmq.CURVE_SECRETKEY, own.secret)
    socket.setsockopt(zmq.CURVE_SERVER, 1)
    socket.setsockopt(zmq.ZAP_DOMAIN, domain.encode())
    # Without it, a context that has no handler would let everybody in.
    socket.setsockopt(_ZAP_ENFORCE_DOMAIN, 1)
