"""Supervision of a bulk worker: the child process to which an HTTP worker hands connections for bulk work.

The child starts with the first such connection, and dies with its parent. Both run the same application, so
the parent serves any connection that the child cannot take.
"""

import asyncio
import logging
import signal
import socket
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from dws.runtime.processes import Backoff, ChildProcess, RestartableChild
from dws.web.server.handover.channel import Channel, Peer
from dws.web.server.handover.opening import OPENING_MAX_BYTES, Opening, parse_opening

_log = logging.getLogger("dws.http.workers")

_PEEK_TIMEOUT_S: Final = 5.0
#: Each look parses from the start, so a client that sends single bytes must not get one look for each.
_LOOKS_MAX: Final = 32
_PEEK: Final = socket.MSG_PEEK | socket.MSG_DONTWAIT
#: A child is killed after this many ticks without a sign of life. A clock would also count the time during
#: which the whole host was paused.
SILENT_TICKS_MAX: Final = 60
_EXIT_POLL_S: Final = 0.02

#: Returns True if a connection that opens in this way belongs to the bulk worker.
BulkRule = Callable[[Opening], bool]


class BulkWorker:
    """The parent's handle on its bulk worker. Ports are known by their labels, and the main port by "".

    Args:
        addresses: The addresses of the ports that the child serves, including the main port.
        rules: The rule of each port. The connections of a port without a rule are not examined.
        spawn: Starts the child, given the descriptor of each port's ChannelListener.
    """

    def __init__(
        self, addresses: Mapping[str, Peer], rules: Mapping[str, BulkRule],
        spawn: Callable[[dict[str, int]], ChildProcess],
    ) -> None:  # fmt: skip
        self._addresses = addresses
        self._rules = rules
        self._spawn = spawn
        self._child = RestartableChild("the bulk worker", self._start, Backoff())
        self._channels: dict[str, Channel] = {}
        self._silent_ticks = 0
        self._examined: set[socket.socket] = set()
        self._returned: list[tuple[str, socket.socket, Peer]] = []
        self._is_ending = False

    async def offer(self, label: str, client: socket.socket, peer: Peer) -> bool:
        """Hand a new connection over, or return False if the caller must serve it. Raises OSError."""
        if self._is_ending or label not in self._rules:
            return False
        self._examined.add(client)
        try:
            opening = await peek_opening(client, _PEEK_TIMEOUT_S)
        finally:
            self._examined.remove(client)
        return opening is not None and self._rules[label](opening) and self._send(label, client, peer)

    def tick(self) -> list[tuple[str, socket.socket, Peer]]:
        """Check the child, and return the connections that it left unaccepted. Call this once a second."""
        self._reap()
        if self._child.pid is not None:
            self._silent_ticks = 0 if self._channels[""].has_sign_of_life() else self._silent_ticks + 1
            if self._silent_ticks == SILENT_TICKS_MAX:
                _log.error("the bulk worker has not responded for %d s; killing it", SILENT_TICKS_MAX)
                self._child.signal(signal.SIGKILL)
        returned, self._returned = self._returned, []
        return returned

    def end(self) -> None:
        """Hand over no more connections, and let the child finish its responses."""
        self._is_ending = True
        for client in self._examined:
            with suppress(OSError):  # a reset has ended the wait for its input already
                client.shutdown(socket.SHUT_RD)
        self._child.terminate()

    async def wait(self, until: float) -> None:
        """Wait for the child to exit, at most until this monotonic time."""
        while self._child.is_running() and time.monotonic() < until:
            await asyncio.sleep(_EXIT_POLL_S)

    def close(self) -> None:
        """Kill the child if it still runs, and close the connections that nobody has accepted."""
        self._child.wait(0.0)
        self._reap()
        for _, client, _ in self._returned:
            client.close()

    def _send(self, label: str, client: socket.socket, peer: Peer) -> bool:
        if self._is_ending:
            return False
        self._reap()
        self._child.start_if_due(_log.error)
        if self._child.pid is None:
            return False
        try:
            self._channels[label].send(client, peer)
        except OSError as error:
            _log.debug("the bulk worker cannot take the connection from %s: %s", peer[0], error)
            return False
        return True

    def _start(self) -> ChildProcess:
        self._silent_ticks = 0
        for label, address in self._addresses.items():
            self._channels[label] = Channel(address)
        return self._spawn({label: it.listener.fileno() for label, it in self._channels.items()})

    def _reap(self) -> None:
        """Take back the connections of a child that has exited or could not be started."""
        self._child.notice_exit(_log.error)
        while self._channels and self._child.pid is None:
            label, channel = self._channels.popitem()
            self._returned += [(label, client, peer) for client, peer in channel.take_back()]
            channel.close()


async def peek_opening(client: socket.socket, timeout_s: float) -> Opening | None:
    """Return what a client asks for, or None if its input ends first. Raises OSError.

    The bytes stay in the kernel. If the client is too slow, the result is an empty Opening. This needs no
    asyncio task.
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
