"""A pair of Unix sockets that carries one port's accepted connections to another process.

The kernel queues several hundred connections. The other direction carries the receiver's signs of life.
"""

import asyncio
import errno
import socket
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import msgspec

from dws.protocol.limits import KIB, MIB

#: A host and a port.
Peer = tuple[str, int]

#: A queued connection counts as nearly 1 KiB. The kernel may grant less than this.
_QUEUE_BYTES: Final = MIB
_MESSAGE_MAX_BYTES: Final = KIB
_ALIVE_EVERY_S: Final = 1.0


class ChannelListener(socket.socket):
    """The receiving end of a channel. To the HTTP server, it is the listener at `address`."""

    def __init__(self, descriptor: int, address: Peer) -> None:
        super().__init__(fileno=descriptor)
        self.setblocking(False)
        self._address = address

    def getsockname(self) -> Peer:
        return self._address

    def accept(self) -> tuple[socket.socket, Peer]:
        message, descriptors, _, _ = socket.recv_fds(self, _MESSAGE_MAX_BYTES, 1)
        if not message:
            raise BrokenPipeError(errno.EPIPE, "the channel for connections is closed")
        if not descriptors:
            raise OSError(errno.EMFILE, "too many open files")
        client = socket.socket(fileno=descriptors[0])
        client.set_inheritable(False)
        return client, msgspec.json.decode(message, type=Peer)

    def close(self) -> None:
        if self.fileno() >= 0:
            # The sender has a copy of this end, so closing alone would not refuse further connections.
            self.shutdown(socket.SHUT_RD)
        super().close()

    async def report_alive(self) -> None:
        """Send signs of life until the listener is closed."""
        while self.fileno() >= 0:
            with suppress(BlockingIOError):  # the earlier signs are still unread
                self.send(b".")
            await asyncio.sleep(_ALIVE_EVERY_S)


class Channel:
    """The sender's side. It keeps `listener` open, so queued connections survive the receiver's death."""

    def __init__(self, address: Peer) -> None:
        self._sender, receiver = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._sender.setblocking(False)
        self._sender.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _QUEUE_BYTES)
        self.listener = ChannelListener(receiver.detach(), address)

    def send(self, client: socket.socket, peer: Peer) -> None:
        """Queue a connection, and close it here. Raises OSError if the channel is full or closed."""
        socket.send_fds(self._sender, [msgspec.json.encode(peer)], [client.fileno()])
        client.close()

    def take_back(self) -> Iterator[tuple[socket.socket, Peer]]:
        """Yield the queued connections, as far as this process can open them."""
        with suppress(OSError):
            while True:
                yield self.listener.accept()

    def has_sign_of_life(self) -> bool:
        """Return True if the receiver has reported since the last call."""
        has_sign = False
        with suppress(BlockingIOError):
            while self._sender.recv(1):
                has_sign = True
        return has_sign

    def close(self) -> None:
        self.listener.close()
        self._sender.close()
