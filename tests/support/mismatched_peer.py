"""A peer with another security mechanism, after which libzmq never reconnects."""

import socket
from contextlib import suppress

from patterns.zeromq.handshake import GREETING, GREETING_BYTES

_TIMEOUT_S = 30.0


def refuse_once(port: int) -> None:
    """Accept one connection on a local port, demand the PLAIN mechanism, and wait until the client hangs up.

    A real server sometimes hangs up first, and then the client does try again.
    """
    with socket.create_server(("127.0.0.1", port)) as listener:
        listener.settimeout(_TIMEOUT_S)
        connection, _ = listener.accept()
    with connection, suppress(ConnectionResetError):
        connection.settimeout(_TIMEOUT_S)
        connection.sendall((GREETING + b"PLAIN").ljust(GREETING_BYTES, b"\0"))
        while connection.recv(GREETING_BYTES):
            pass
