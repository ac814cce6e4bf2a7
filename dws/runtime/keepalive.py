"""TCP keepalive, which ends a silent connection whose peer has vanished (RFC 9293, 3.8.4)."""

import socket
from typing import Final

#: With Linux's nine probes, a vanished peer is noticed after 165 s.
_IDLE_S: Final = 30
_INTERVAL_S: Final = 15


def keep_alive(connection: socket.socket) -> None:
    """Turn on TCP keepalive for a socket. Accepted connections inherit it from a listening socket."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _IDLE_S)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _INTERVAL_S)
