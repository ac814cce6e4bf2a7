"""Which peers may connect: ZAP, by which libzmq asks about each peer that shows a CURVE key (ZeroMQ RFC 27).

What lives here: the protocol's frames, and the socket on which a context's questions come in. What must not:
whose key is whose.

A socket that listens with keys takes nobody while its context has no such handler: it comes first, and there
is one for each context. A refused peer is not told: its socket tries again by itself, and gets in once
its key is known. The one exception is NOBODY, by whose key anybody can find out whether a server is the one
that was meant (handshake.py).
"""

from collections.abc import Callable, Sequence
from typing import Final

import zmq
from zmq.utils import z85

from patterns.zeromq.curve import KeyPair

#: admit(domain, public key in Z85, address): what this peer's messages will have as their User-Id. Empty: it
#: may not connect.
Admit = Callable[[str, bytes, str], str]

NOBODY: Final = KeyPair.of(bytes(31) + b"\x01")

_ENDPOINT: Final = "inproc://zeromq.zap.01"
_VERSION: Final = b"1.0"
_CURVE: Final = b"CURVE"
_GOOD: Final = b"200"
#: No status of the protocol: libzmq hangs up at once, and the peer's makes another connection. "300" is meant
#: for that, and mostly leaves both waiting until the time for a handshake is over.
_HANG_UP: Final = b"000"
#: libzmq passes it on to the peer, whose socket never tries again.
_REFUSED: Final = b"400"


def answered(request: Sequence[bytes], admit: Admit) -> list[bytes]:
    """The frames that answer a question's frames."""
    _, number, domain, address, _, mechanism, *credentials = request
    user, status = "", _HANG_UP
    if mechanism == _CURVE and credentials:
        public = z85.encode(credentials[0])
        if public == NOBODY.public:
            status = _REFUSED
        elif user := admit(domain.decode(), public, address.decode(errors="replace")):
            status = _GOOD
    return [_VERSION, number, status, b"", user.encode(), b""]


class ZapHandler:
    """For a Reactor, or any loop: `drain` when `socket` is readable. Made before anything is bound."""

    def __init__(self, context: "zmq.Context[zmq.Socket[bytes]]", admit: Admit) -> None:
        self._admit = admit
        self.socket: zmq.Socket[bytes] = context.socket(zmq.REP)
        self.socket.setsockopt(zmq.LINGER, 0)
        self.socket.bind(_ENDPOINT)

    def drain(self, limit: int) -> int | None:
        for handled in range(limit):
            try:
                request = self.socket.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                return handled
            self.socket.send_multipart(answered(request, self._admit))
        return limit

    def close(self) -> None:
        self.socket.close(0)
