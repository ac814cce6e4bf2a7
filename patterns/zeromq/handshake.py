"""Diagnoses a failing ZeroMQ connection by trying a separate handshake with the peer.

Sockets do not report a rejected handshake, so a peer with other security settings appears to be down.
"""

import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from typing import Final

import zmq

from patterns.address import Address
from patterns.zeromq.curve import Secure, dial
from patterns.zeromq.endpoints import connect
from patterns.zeromq.readiness import Readiness
from patterns.zeromq.resolver import known_addresses
from patterns.zeromq.sockets import DEFAULT_HWM, is_readable
from patterns.zeromq.zap import NOBODY


class Handshake(Enum):
    SILENT = auto()
    """No ZeroMQ peer responded before the timeout."""
    GOOD = auto()
    WANTS_KEY = auto()
    """The peer requires CURVE, but the client has no key."""
    HAS_NO_KEYS = auto()
    """The client has a CURVE key, but the peer does not use CURVE."""
    OTHER_SERVER = auto()
    """The peer's public key is not the server key that the client expects."""
    UNKNOWN_KEY = auto()
    """The peer is the expected server, but it rejects the client's key."""


#: A ZMTP 3 greeting (RFC 23), cut off after the version. Given the full greeting, a peer that requires
#: another security mechanism would disconnect before naming its own.
GREETING: Final = b"\xff" + bytes(8) + b"\x7f\x03\x00"
GREETING_BYTES: Final = 64
_MECHANISM: Final = slice(12, 32)
_EVENTS: Final = (
    zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_AUTH
)  # fmt: skip


def mechanism(greeting: bytes) -> str:
    """Return the security mechanism in a ZMTP greeting, such as NULL or CURVE, or "" if it is malformed."""
    if len(greeting) < GREETING_BYTES or greeting[:1] != b"\xff" or greeting[9] != 0x7F:
        return ""
    return greeting[_MECHANISM].rstrip(b"\0").decode("ascii", "replace")


def look(host: str, port: int, server: bytes, secure: Secure | None, timeout_s: float) -> Handshake:
    """Try a handshake with a peer and return the diagnosis. This blocks for up to `timeout_s`.

    `server` is the peer's expected public key. `secure` sets that key and the client's key pair on a socket,
    and is None if the client has no keys.
    """
    until = time.monotonic() + timeout_s
    try:
        address = Address(known_addresses(host, timeout_s)[0], port)
    except OSError:
        return Handshake.SILENT
    named = mechanism(_greeting(address, until))
    if not named:
        return Handshake.SILENT
    is_keyed = named != "NULL"
    if secure is None or not is_keyed:
        if secure is not None:
            return Handshake.HAS_NO_KEYS
        return Handshake.WANTS_KEY if is_keyed else Handshake.GOOD
    endpoint = address.endpoint
    event = _event(endpoint, secure, until)
    if event in (0, zmq.EVENT_HANDSHAKE_SUCCEEDED):
        return Handshake.GOOD if event else Handshake.SILENT
    # The right server rejects the NOBODY key with an explicit error, which a wrong server cannot do.
    event = _event(endpoint, lambda socket: dial(socket, server, NOBODY), until)
    if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
        return Handshake.UNKNOWN_KEY
    return Handshake.OTHER_SERVER if event else Handshake.SILENT


class ForeignKeyMonitor:
    """Detects clients that try to connect to a CURVE server socket using the wrong server public key.

    Such a handshake fails before authentication, and libzmq does not report the client's address. Call
    `drain` whenever `socket` is readable, and `close` before the watched socket is closed.
    """

    def __init__(self, watched: "zmq.Socket[bytes]", on_failure: Callable[[], None]) -> None:
        self._watched = watched
        self._on_failure = on_failure
        self.socket: zmq.Socket[bytes] = watched.get_monitor_socket(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL)

    def drain(self, limit: int) -> int:
        for handled in range(limit):
            if not is_readable(self.socket):
                return handled
            event, _endpoint = self.socket.recv_multipart()
            if int.from_bytes(event[2:], sys.byteorder) == zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC:
                self._on_failure()
        return limit

    def close(self) -> None:
        # libzmq's I/O thread blocks while the monitor's queue is full, and disable_monitor would wait for it.
        self.drain(2 * DEFAULT_HWM)
        self._watched.disable_monitor()
        self.socket.close(0)


def _greeting(address: Address, until: float) -> bytes:
    received = b""
    target = address.host, address.port
    with suppress(OSError), socket.create_connection(target, _remaining_s(until)) as peer:
        peer.sendall(GREETING)
        while len(received) < GREETING_BYTES:
            peer.settimeout(_remaining_s(until))
            more = peer.recv(GREETING_BYTES - len(received))
            if not more:
                break
            received += more
    return received


def _event(endpoint: str, secure: Secure, until: float) -> int:
    """Try one CURVE handshake and return its outcome as a ZeroMQ monitor event, or 0 on timeout."""
    with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
        dealer.setsockopt(zmq.LINGER, 0)
        secure(dealer)
        monitor = dealer.get_monitor_socket(_EVENTS)
        readiness = Readiness()  # unlike the socket's own `poll`, it does not block gevent
        try:
            readiness.add(monitor)
            connect(dealer, endpoint)
            while not readiness.wait(_remaining_s(until)):
                if time.monotonic() >= until:
                    return 0
            return int.from_bytes(monitor.recv_multipart()[0][:2], sys.byteorder)
        finally:
            readiness.close()
            dealer.disable_monitor()
            monitor.close(0)


def _remaining_s(until: float) -> float:
    return max(0.001, until - time.monotonic())
