"""Keeps a forked child, such as a process pool's, from holding its parent's ports, connections and locks.

A child that outlives its parent would keep the next server from binding, and hide the parent's death from
its peers. libzmq opens and closes connections in its own thread, so a list of their descriptors would be out
of date. The child therefore recognizes them by their addresses. The program's other sockets stay open.
"""

import _socket  # gevent replaces the class in `socket` with one that needs its event loop
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

import zmq

from patterns.address import Address

#: An IP address and a port, or the name of a Unix socket.
_Name = Address | str
#: A connection to a wildcard address reaches the loopback address.
_LOOPBACK: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}


class _ParentOnly:
    """The sockets and files of this process that its forked children must release."""

    def __init__(self) -> None:
        self._bound: dict[int, _Name] = {}
        self._connected: dict[int, _Name] = {}
        self._files: set[int] = set()

    def add_bound(self, socket: "zmq.Socket[bytes]") -> None:
        """Add a server's socket, with all connections that it accepts."""
        self._bound[id(socket)] = _name_of_endpoint(socket)

    def add_connected(self, socket: "zmq.Socket[bytes]") -> None:
        """Add a client's socket, or update its address."""
        self._connected[id(socket)] = _destination(_name_of_endpoint(socket))

    def remove(self, socket: "zmq.Socket[bytes]") -> None:
        self._bound.pop(id(socket), None)
        self._connected.pop(id(socket), None)

    @contextmanager
    def file(self, descriptor: int) -> Iterator[None]:
        """Add an open file for the duration of this context."""
        self._files.add(descriptor)
        try:
            yield
        finally:
            self._files.discard(descriptor)

    def release_in_child(self) -> None:
        bound, connected, descriptors = set(self._bound.values()), set(self._connected.values()), self._files
        self._bound, self._connected, self._files = {}, {}, set()
        if bound or connected:
            descriptors |= _find_sockets(bound, connected)
        for descriptor in descriptors:
            # The number stays in use, because an inherited object may still write to it or close it.
            with open(os.devnull, "r+b", buffering=0) as null:
                os.dup2(null.fileno(), descriptor, inheritable=False)


def _find_sockets(bound: set[_Name], connected: set[_Name]) -> set[int]:
    """Return the descriptors of the sockets that are bound or connected to one of these names."""
    try:
        descriptors = [int(name) for name in os.listdir("/dev/fd")]
    except OSError:  # a chroot may lack this folder
        descriptors = list(range(1024))
    found = set()
    # With a default timeout, wrapping a socket would make it non-blocking, in the parent too.
    timeout_s = _socket.getdefaulttimeout()
    _socket.setdefaulttimeout(None)
    for descriptor in descriptors:
        with suppress(OSError):  # the descriptor is closed, is no socket, or has no peer
            socket = _socket.socket(fileno=descriptor)
            try:
                if socket.type == _socket.SOCK_STREAM and _has_name(socket, bound, connected):
                    found.add(descriptor)
            finally:
                socket.detach()
    _socket.setdefaulttimeout(timeout_s)
    return found


def _has_name(socket: _socket.socket, bound: set[_Name], connected: set[_Name]) -> bool:
    if socket.family in (_socket.AF_INET, _socket.AF_INET6):
        host, port = socket.getsockname()[:2]
        wildcard = "0.0.0.0" if socket.family == _socket.AF_INET else "::"
        is_bound = Address(host, port) in bound or Address(wildcard, port) in bound
        return is_bound or Address(*socket.getpeername()[:2]) in connected
    if sys.platform != "win32" and socket.family == _socket.AF_UNIX:
        is_bound = _unix_name(socket.getsockname()) in bound
        return is_bound or _destination(_unix_name(socket.getpeername())) in connected
    return False


def _name_of_endpoint(socket: "zmq.Socket[bytes]") -> _Name:
    """Return the name that a socket was last bound or connected to."""
    endpoint = socket.getsockopt_string(zmq.LAST_ENDPOINT)
    if not endpoint.startswith("tcp://"):
        return endpoint.removeprefix("ipc://")
    address = Address.parse(endpoint)
    return Address(address.host.partition("%")[0], address.port)


def _destination(name: _Name) -> _Name:
    """Normalize a server's name, which a client may spell differently from the server."""
    if isinstance(name, Address):
        return Address(_LOOPBACK.get(name.host, name.host), name.port)
    try:
        return name if name.startswith("@") else os.path.realpath(name)
    except FileNotFoundError:  # the working directory was removed
        return name


def _unix_name(path: str | bytes) -> str:
    """Return a Unix socket's name as ZeroMQ writes it, where an abstract name starts with @."""
    return os.fsdecode(path).replace("\0", "@")


PARENT_ONLY: Final = _ParentOnly()
if sys.platform != "win32":
    os.register_at_fork(after_in_child=PARENT_ONLY.release_in_child)
