"""Waits for the first bytes of a connection, and leaves them in the kernel for the process that serves it."""

import asyncio
import socket
from contextlib import suppress
from typing import Final

from dws.web.server.handover.opening import OPENING_MAX_BYTES, Opening, parse_opening

#: Each look parses from the start, so a client that sends single bytes must not get one look for each.
_LOOKS_MAX: Final = 32
_PEEK: Final = socket.MSG_PEEK | socket.MSG_DONTWAIT


async def peek_opening(client: socket.socket, timeout_s: float) -> Opening | None:
    """Return what a client asks for, or None if its input ends first. Raises OSError.

    If the client is too slow, the result is an empty Opening. This needs no asyncio task.
    """
    data = _peek(client)
    if data and (opening := parse_opening(data)) is not None:
        return opening
    return await asyncio.create_task(_wait_for_opening(client, len(data), timeout_s))


async def _wait_for_opening(client: socket.socket, seen_bytes: int, timeout_s: float) -> Opening | None:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            for _ in range(_LOOKS_MAX):
                await _wait_for_input(client, seen_bytes + 1)
                if len(data := _peek(client)) == seen_bytes:
                    return None
                if (opening := parse_opening(data)) is not None:
                    return opening
                seen_bytes = len(data)
    return Opening()


def _peek(client: socket.socket) -> bytes:
    try:
        return client.recv(OPENING_MAX_BYTES, _PEEK)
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
