"""Passes the listening sockets of a gateway to its successor, so that no connection is refused or lost.

A supervisor gives each gateway one end of a socket pair. The gateway finds its predecessor's listeners there,
and deposits its own. Both processes accept from the same queues until the supervisor ends the older one.
"""

import array
import os
import socket
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

#: The environment variable with the descriptor of the gateway's end.
VARIABLE: Final = "_DWS_LISTENER_STORE"
#: Linux passes at most this many descriptors in one message.
_LISTENERS_MAX: Final = 253

_inherited: list[socket.socket] = []


def new_store(predecessor: socket.socket | None) -> tuple[socket.socket, socket.socket]:
    """Return the supervisor's end and the gateway's end. The ports stay open as long as the supervisor's end.

    Args:
        predecessor: The supervisor's end of the store whose listeners the gateway inherits.
    """
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    # The listeners stay in the older store, in case this successor fails.
    if predecessor is not None and (listeners := _receive(predecessor, socket.MSG_PEEK)):
        deposit(ours, listeners)
        _close(listeners)
    return ours, theirs


@contextmanager
def inheriting() -> Iterator[socket.socket | None]:
    """Yield this process's store, if it has one. Listeners that the block does not take are closed."""
    if not (descriptor := os.environ.pop(VARIABLE, "")):
        yield None
        return
    with socket.socket(fileno=int(descriptor)) as store:
        _inherited.extend(_receive(store))
        try:
            yield store
        finally:
            _close(_inherited)


def take_inherited(address: str, port: int) -> socket.socket | None:
    """Return one of the predecessor's listeners at this IP address and port, if one is left."""
    for listener in _inherited:
        if listener.getsockname()[:2] == (address, port):
            _inherited.remove(listener)
            listener.setblocking(False)
            return listener
    return None


def deposit(store: socket.socket, listeners: Iterable[socket.socket]) -> None:
    socket.send_fds(store, [b"."], [each.fileno() for each in listeners][:_LISTENERS_MAX])


def _receive(store: socket.socket, flags: int = 0) -> list[socket.socket]:
    descriptors = array.array("i")
    room_bytes = socket.CMSG_SPACE(_LISTENERS_MAX * descriptors.itemsize)
    try:
        # `socket.recv_fds` ignores its flags.
        _, messages, _, _ = store.recvmsg(1, room_bytes, flags | socket.MSG_DONTWAIT)
    except BlockingIOError:
        return []
    for _, _, data in messages:
        descriptors.frombytes(data)
    return [socket.socket(fileno=each) for each in descriptors]


def _close(listeners: list[socket.socket]) -> None:
    while listeners:
        listeners.pop().close()
