"""Key rotation for CURVE sockets that connect.

libzmq copies a socket's keys when `connect` is called and uses that copy for every automatic reconnect. After
a key rotation the socket would present its old key for ever. A `RekeyingMonitor` detects that such a
socket has lost its connection or is refused, so that its owner can connect again with the current key.

An established connection is left alone: the peer checks the key only during the handshake, and a new
connection would lose the messages in flight and the identity by which a ROUTER knows this socket.
"""

from collections.abc import Callable
from dataclasses import dataclass

import zmq

from patterns.zeromq.curve import KeyPair, Secure, dial
from patterns.zeromq.sockets import Monitor


@dataclass(frozen=True)
class Rotating:
    """A callable that sets a client socket's CURVE keys, fetching the current key pair on each call.

    Args:
        server: The public key of the servers, which does not change.
        current: Returns the client's current key pair.
    """

    server: bytes
    current: Callable[[], KeyPair]

    def __call__(self, socket: "zmq.Socket[bytes]") -> None:
        dial(socket, self.server, self.current())


class RekeyingMonitor(Monitor):
    """A connection monitor that also detects when its socket must reconnect with a rotated CURVE key.

    Create the monitor before the socket connects. Read the connection events with `drain`, then call `rekey`.
    The callback `secure` sets the socket's keys. Unless it is a `Rotating`, `rekey` always returns False.

    Attributes:
        has_given_up: True once a handshake has failed in a way after which libzmq never reconnects, such as
            when only one side has keys. The socket's owner must then connect again.
    """

    def __init__(self, socket: "zmq.Socket[bytes]", secure: Secure | None) -> None:
        super().__init__(socket, zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL)
        self.has_given_up = False
        self._secure = secure
        self._key: KeyPair | None = None
        self._is_down = False
        self._update_key()

    def drain(self) -> list[bool]:
        seen = self.events()
        self.has_given_up |= zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL in seen
        # That failure is followed by a disconnect, which must be reported only once.
        events = [
            it == zmq.EVENT_HANDSHAKE_SUCCEEDED for it in seen if it != zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
        ]
        # Every refused handshake is reported as a disconnect, so a key that changes later is noticed too.
        self._is_down = bool(events) and not events[-1]
        return events

    def rekey(self) -> bool:
        """Give the socket the current key and return True, if a connection is down and the key has changed.

        The caller must then replace the socket, or disconnect and connect it. Prefer to replace it: after
        `disconnect`, libzmq keeps retrying with the old key until the socket is used again.
        """
        return self._is_down and self._update_key()

    def _update_key(self) -> bool:
        """Set the current CURVE key pair on the socket, and return True if the socket had a different one."""
        if not isinstance(self._secure, Rotating) or (key := self._secure.current()) == self._key:
            return False
        dial(self._watched, self._secure.server, key)
        self._key = key
        return True
