"""Waits for the first bytes of a connection, and leaves them in the kernel for the process that serves it."""

import asyncio
import socket
from typing import Final

from dws.web.server.handover.opening import OPENING_MAX_BYTES, Opening, parse_opening

#: Each look parses from the start, so a client that sends single bytes must not get one look for each.
_LOOKS_MAX: Final = 32


async def peek_opening(client: socket.socket, timeout_s: float) -> Opening | None:
    """Return what a client asks for, or None if its input ends first. Raises OSError.

    If the client is too slow, the result is an empty Opening.
    """
    deadline = asyncio.get_running_loop().time() + timeout_s
    data = _peek(client)
    for _ in range(_LOOKS_MAX):
        if data and (opening := parse_opening(data)) is not None:
            return opening
        seen_bytes = len(data)
        try:
            async with asyncio.timeout_at(deadline):
                await _wait_for_input(client, seen_bytes + 1)
        except TimeoutError:
            break
        if len(data := _peek(client)) == seen_bytes:
            return None
    return Opening()


def _peek(client: socket.socket) -> bytes:
    try:
        return client.recv(OPENING_MAX_BYTES, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except BlockingIOError:
        return b""


async def _wait_for_input(client: socket.socket, size_bytes: int) -> None:
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    # Without the low-water mark, the bytes that were already seen would keep the socket readable.
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size_bytes)
    loop.add_reader(client.fileno(), readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(client.fileno())
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
