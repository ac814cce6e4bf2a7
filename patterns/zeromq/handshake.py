"""Why a peer that is there does not talk to us: a look at how its side of a connection begins.

What lives here: one connection of its own to the peer, and what follows from how it goes. What must not: what
is done about it, and when to look: the caller waits for up to `timeout_s`.

Sockets say nothing of a connection that was refused, and a peer that wants no keys, or other ones, looks like
one that is not there.
"""

import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from typing import Final

import zmq

from patterns.zeromq.curve import Secure, dial
from patterns.zeromq.sockets import DEFAULT_HWM, is_readable
from patterns.zeromq.zap import NOBODY


class Handshake(Enum):
    SILENT = auto()
    """Nothing is there, or nothing that speaks ZeroMQ, or not in time."""
    GOOD = auto()
    WANTS_KEY = auto()
    """It has keys, and we have none."""
    HAS_NO_KEYS = auto()
    """We have a key, and it has none."""
    OTHER_SERVER = auto()
    """It is not the server whose public key we have."""
    UNKNOWN_KEY = auto()
    """It is, and does not take our own key."""


#: A greeting of ZMTP 3 (RFC 23) up to its version. With more of it a peer that wants another mechanism would
#: hang up before it says which.
GREETING: Final = b"\xff" + bytes(8) + b"\x7f\x03\x00"
GREETING_BYTES: Final = 64
_MECHANISM: Final = slice(12, 32)
_EVENTS: Final = (
    zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_AUTH
)  # fmt: skip


def mechanism(greeting: bytes) -> str:
    """What a peer's greeting names, as NULL or CURVE; empty if it is none."""
    if len(greeting) < GREETING_BYTES or greeting[:1] != b"\xff" or greeting[9] != 0x7F:
        return ""
    return greeting[_MECHANISM].rstrip(b"\0").decode("ascii", "replace")


def look(host: str, port: int, server: bytes, secure: Secure | None, timeout_s: float) -> Handshake:
    """How a connection to this peer goes. server: the public key that it should have; secure: gives a socket
    that key and our own. None: we have no keys."""
    until = time.monotonic() + timeout_s
    named = mechanism(_greeting(host, port, until))
    if not named:
        return Handshake.SILENT
    is_keyed = named != "NULL"
    if secure is None or not is_keyed:
        if secure is not None:
            return Handshake.HAS_NO_KEYS
        return Handshake.WANTS_KEY if is_keyed else Handshake.GOOD
    endpoint = f"tcp://{host}:{port}"
    event = _event(endpoint, secure, until)
    if event in (0, zmq.EVENT_HANDSHAKE_SUCCEEDED):
        return Handshake.GOOD if event else Handshake.SILENT
    # The server that we mean refuses this one in words.
    event = _event(endpoint, lambda socket: dial(socket, server, NOBODY), until)
    if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
        return Handshake.UNKNOWN_KEY
    return Handshake.OTHER_SERVER if event else Handshake.SILENT


class ForeignKeyMonitor:
    """Counts the peers of a listening socket that were given another server's public key.

    Such a handshake fails before the ZAP handler is asked, and libzmq does not report the peer's address.
    Call `drain` whenever `socket` is readable, and `close` before the watched socket is closed.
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


def _greeting(host: str, port: int, until: float) -> bytes:
    told = b""
    with suppress(OSError), socket.create_connection((host, port), _left_s(until)) as peer:
        peer.sendall(GREETING)
        while len(told) < GREETING_BYTES:
            peer.settimeout(_left_s(until))
            more = peer.recv(GREETING_BYTES - len(told))
            if not more:
                break
            told += more
    return told


def _event(endpoint: str, secure: Secure, until: float) -> int:
    """How the first handshake ended; 0: it did not."""
    with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
        dealer.setsockopt(zmq.LINGER, 0)
        secure(dealer)
        monitor = dealer.get_monitor_socket(_EVENTS)
        try:
            dealer.connect(endpoint)
            if monitor.poll(int(1000 * _left_s(until))):
                return int.from_bytes(monitor.recv_multipart()[0][:2], sys.byteorder)
            return 0
        finally:
            dealer.disable_monitor()
            monitor.close(0)


def _left_s(until: float) -> float:
    return max(0.001, until - time.monotonic())
