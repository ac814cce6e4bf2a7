"""The socket factory, which sets all common socket options, and a connection monitor.

Each socket belongs to one thread, and the code that creates a socket must close it.
"""

import os
import sys
from typing import Final

import zmq
from zmq import zmq_poll

from patterns.zeromq.curve import Secure

#: Messages queued per peer. Beyond this a send fails (PUB drops silently), and the pattern resends later.
DEFAULT_HWM: Final = 1000
HANDSHAKE_MS: Final = 5_000
#: Timeout for one connection attempt, after which a new attempt starts. The kernel's own retries back off
#: from 1 to 32 s, which would delay reconnection long after a network outage has ended.
CONNECT_MS: Final = 2_000
#: ZMTP pings. A connection that is silent for the timeout, such as to a vanished host (no FIN or RST), is
#: closed and reopened.
HEARTBEAT_MS: Final = 2_000
HEARTBEAT_TIMEOUT_MS: Final = 6_000
RECONNECT_MS: Final = 50
RECONNECT_MAX_MS: Final = 500
#: Larger data frames are sent zero-copy. Up to this size copying is cheaper, because each zero-copy frame
#: wakes pyzmq's garbage collector thread.
COPIED_MAX_BYTES: Final = 256 * 1024

#: Sockets in one context. libzmq's default is 1,023, and a monitored socket counts as three.
SOCKETS_MAX: Final = 8192

#: POLLIN as a plain int, because using the enum would double the cost of the poll.
_READABLE: Final = int(zmq.POLLIN)


def make_context() -> "zmq.Context[zmq.Socket[bytes]]":
    """Return a ZeroMQ context whose limit on open sockets is raised above libzmq's default."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    context.set(zmq.MAX_SOCKETS, min(SOCKETS_MAX, int(context.get(zmq.SOCKET_LIMIT))))
    return context


def make_socket(
    context: "zmq.Context[zmq.Socket[bytes]]", kind: int, *, frame_max_bytes: int, hwm: int = DEFAULT_HWM,
    secure: Secure | None = None,
) -> "zmq.Socket[bytes]":  # fmt: skip
    """Create a socket with limits on its queue length and frame size.

    LINGER is 0, so closing never blocks; the patterns resend important messages. `secure` sets the socket's
    CURVE keys. Without it, connections are neither authenticated nor encrypted.
    """
    socket = context.socket(kind)
    socket.setsockopt(zmq.LINGER, 0)
    socket.setsockopt(zmq.SNDHWM, hwm)
    socket.setsockopt(zmq.RCVHWM, hwm)
    socket.setsockopt(zmq.MAXMSGSIZE, frame_max_bytes)
    socket.setsockopt(zmq.HANDSHAKE_IVL, HANDSHAKE_MS)
    socket.setsockopt(zmq.CONNECT_TIMEOUT, CONNECT_MS)
    socket.setsockopt(zmq.HEARTBEAT_IVL, HEARTBEAT_MS)
    socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, HEARTBEAT_TIMEOUT_MS)
    socket.setsockopt(zmq.RECONNECT_IVL, RECONNECT_MS)
    socket.setsockopt(zmq.RECONNECT_IVL_MAX, RECONNECT_MAX_MS)
    if kind == zmq.ROUTER:
        # Without this option, replies to a disconnected peer are dropped silently.
        socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
    if secure is not None:
        secure(socket)
    return socket


def is_readable(socket: "zmq.Socket[bytes]") -> bool:
    """Return True if a message is waiting on the socket. Raise ZMQError if the socket is closed.

    This costs a third of a failed receive, which raises an exception. Reading the EVENTS option costs 50 %
    more than this check, mostly in Python's enums.
    """
    if socket.closed:
        # A closed socket has no handle, so zmq_poll would poll file descriptor 0 instead.
        raise zmq.ZMQError(zmq.ENOTSOCK)
    return bool(zmq_poll([(socket, _READABLE)], 0))


class Monitor:
    """Reports when a socket connects or disconnects. `also` is a bit mask of more ZeroMQ events to watch."""

    def __init__(self, socket: "zmq.Socket[bytes]", also: int = 0) -> None:
        self._watched = socket
        self._pid = os.getpid()
        self.socket: zmq.Socket[bytes] = socket.get_monitor_socket(
            zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED | also
        )

    def drain(self) -> list[bool]:
        """Return the events since the last call, in order: True for a connect, False for a disconnect."""
        return [event == zmq.EVENT_HANDSHAKE_SUCCEEDED for event in self.events()]

    def events(self) -> list[int]:
        """Return the monitored socket's connection events (zmq.EVENT_*) since the last call, in order."""
        events = []
        while is_readable(self.socket):
            # See zmq_socket_monitor(3) for the format. zmq.utils.monitor would import all of asyncio.
            event, _endpoint = self.socket.recv_multipart(zmq.NOBLOCK)
            events.append(int.from_bytes(event[:2], sys.byteorder))
        return events

    def close(self) -> None:
        """Stop monitoring. Call this before closing the monitored socket."""
        if os.getpid() == self._pid:  # in a forked process, reading the socket would never return
            # libzmq's I/O thread blocks while the queue is full, and disable_monitor would wait for it.
            if not self.socket.closed:
                self.events()
            self._watched.disable_monitor()
        self.socket.close(0)
