"""A ZAP handler (ZeroMQ RFC 27), which libzmq asks whether a peer with a given CURVE key may connect.

Each context needs one handler, created before any CURVE socket binds; without it all peers are rejected. A
rejected peer gets no error. Its socket keeps reconnecting, and succeeds once its key is authorized. The
exception is the publicly known key pair NOBODY, which is rejected with an explicit error. Only a server with
the expected secret key can get far enough in the handshake to send that error. A client can therefore connect
as NOBODY to find out whether it has reached the right server (handshake.py).
"""

from collections.abc import Callable, Sequence
from typing import Final

import zmq
from zmq.utils import z85

from patterns.address import plain_host
from patterns.zeromq.curve import KeyPair

#: admit(domain, Z85 public key, address) returns the User-Id for the peer's messages, or "" to reject it.
Admit = Callable[[str, bytes, str], str]

NOBODY: Final = KeyPair.of(bytes(31) + b"\x01")

_ENDPOINT: Final = "inproc://zeromq.zap.01"
_VERSION: Final = b"1.0"
_CURVE: Final = b"CURVE"
_PLAIN: Final = b"PLAIN"
_KEY_BYTES: Final = 32
_GOOD: Final = b"200"
#: Not a valid ZAP status, so libzmq disconnects at once and the peer reconnects. The standard status for a
#: temporary error, "300", usually leaves both sides waiting for the handshake timeout.
_HANG_UP: Final = b"000"
#: libzmq forwards this status to the peer, whose socket then never reconnects.
_REFUSED: Final = b"400"


def answered(request: Sequence[bytes], admit: Admit) -> list[bytes]:
    """Decide a ZeroMQ authentication (ZAP) request with the `admit` callback. Return the reply frames."""
    _, number, domain, address, _, mechanism, *credentials = request
    user, status = "", _HANG_UP
    if public := _proven_key(mechanism, credentials):
        if public == NOBODY.public:
            status = _REFUSED
        elif user := admit(domain.decode(), public, plain_host(address.decode(errors="replace"))):
            status = _GOOD
    return [_VERSION, number, status, b"", user.encode(), b""]


def _proven_key(mechanism: bytes, credentials: Sequence[bytes]) -> bytes | None:
    """Return the public key whose secret key the peer has, or None if it has proven none."""
    if mechanism == _CURVE and credentials:
        return bytes(z85.encode(credentials[0]))
    if mechanism == _PLAIN and len(credentials) == 2 and len(credentials[1]) == _KEY_BYTES:
        return KeyPair.of(credentials[1]).public
    return None


class ZapHandler:
    """Answers a ZeroMQ context's authentication (ZAP) requests, to admit or reject connecting peers.

    Create it before binding any CURVE socket, and call `drain` whenever `socket` is readable.
    """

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
