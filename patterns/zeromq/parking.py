"""Holds the requests of a DEALER socket until the host name of its peer has resolved."""

import os
import threading
from contextlib import suppress

import zmq

from patterns.zeromq.resolver import Name
from patterns.zeromq.sockets import is_readable


class Parking:
    """An in-process peer that queues a DEALER's messages, up to the sockets' high-water marks.

    When the name resolves, the DEALER receives an empty message. That wakes whichever event loop polls the
    DEALER, so no loop needs a timer for DNS. The resolver's thread sends that message, under a lock.
    """

    def __init__(self, dealer: "zmq.Socket[bytes]", name: Name) -> None:
        self._dealer = dealer
        self._name = name
        self._lock = threading.Lock()
        self._endpoint = f"inproc://parking-{os.urandom(8).hex()}"
        self._peer: zmq.Socket[bytes] = dealer.context.socket(zmq.DEALER)
        self._peer.setsockopt(zmq.LINGER, 0)
        self._peer.bind(self._endpoint)
        dealer.connect(self._endpoint)
        name.on_resolved.add(self._wake)
        if name.addresses:
            self._wake()

    def close(self) -> list[list[bytes]]:
        """Disconnect from the DEALER, and return the messages that it has sent."""
        self._name.on_resolved.discard(self._wake)
        messages = []
        with self._lock, self._peer:
            if not self._dealer.closed:
                while is_readable(self._peer):
                    messages.append(self._peer.recv_multipart())
                while is_readable(self._dealer):
                    self._dealer.recv()
                self._dealer.disconnect(self._endpoint)
        return messages

    def _wake(self) -> None:
        with self._lock, suppress(zmq.ZMQError):  # the owner has closed the sockets
            is_readable(self._peer)  # makes libzmq notice the connection, which a send could miss
            self._peer.send(b"", zmq.NOBLOCK)
