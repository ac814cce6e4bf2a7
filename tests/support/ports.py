"""Ports that stay free until a test's server binds them, and while that server restarts.

They lie below the ports of outgoing connections, and below those that a node picks for `--port 0`. Each test
process reserves its own block of them, and hands them out in rotation.
"""

import atexit
import socket
from collections.abc import Iterator
from functools import cache
from itertools import cycle, islice

BLOCK_PORTS = 200
#: Browsers refuse to connect to some lower ports, of which 10080 is the highest.
_BLOCKS = range(10_200, 20_000, BLOCK_PORTS)


def free_port() -> int:
    return free_ports(1)[0]


def free_ports(count: int) -> list[int]:
    """Return consecutive ports that are free on all IPv4 addresses."""
    found: list[int] = []
    for port in islice(_rotation(), BLOCK_PORTS + count):
        # The block's first port is never free, so a result cannot wrap around.
        found = [*found, port] if _is_free(port) else []
        if len(found) == count:
            return found
    raise AssertionError(f"this process's block of {BLOCK_PORTS} ports has no {count} consecutive free ones")


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("0.0.0.0", port))
        except OSError:
            return False
    return True


@cache
def _rotation() -> Iterator[int]:
    """Reserve a block by binding its first port until the process ends. Return its ports, endlessly."""
    reservation = socket.socket()
    atexit.register(reservation.close)
    for first in _BLOCKS:
        try:
            reservation.bind(("127.0.0.1", first))
        except OSError:
            continue
        return cycle(range(first, first + BLOCK_PORTS))
    raise AssertionError(f"all {len(_BLOCKS)} blocks of ports are reserved; run fewer test processes")
