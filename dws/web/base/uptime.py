"""Asks whether `dws doctor` finds problems, for the URL that uptime checkers request.

The checks run in a child process (`uptime_worker.py`), so that they never delay a visitor. All front
ends of a machine share one child: the first one that needs it binds an abstract Unix socket, and passes that
socket as the child's standard input. A request is a line with the balancers' endpoints.
"""

import asyncio
import logging
import os
import socket
import struct
import time
from math import inf
from pathlib import Path
from typing import Final

from msgspec import Struct

from dws import __version__
from dws.runtime.processes import ChildProcess, child_command

_log = logging.getLogger("dws.http.uptime")

HEALTHY: Final = b"+"
UNHEALTHY: Final = b"-"
_TIMEOUT_S: Final = 30.0
_CACHE_S: Final = 2.0
#: The minimum time between two starts of the child, and between two warnings.
_RETRY_S: Final = 60.0
_CREDENTIALS: Final = struct.Struct("iII")


class UptimeSettings(Struct, frozen=True):
    keys: Path | None


def check_same_user(connection: socket.socket) -> None:
    """Raise PermissionError if the peer runs as another user. An abstract socket has no file permissions."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    if (user := _CREDENTIALS.unpack(credentials)[1]) != os.geteuid():
        raise PermissionError(f"the other end of the socket belongs to user {user}")


class UptimeCheck:
    """One process's handle on the child. Use it only on the event loop's thread."""

    def __init__(self, keys: Path | None) -> None:
        self._settings = UptimeSettings(keys)
        self._answer: asyncio.Task[bool] | None = None
        self._child: ChildProcess | None = None
        self._answered_at = self._started_at = self._warned_at = -inf

    async def is_healthy(self, balancers: list[str], cluster: bytes) -> bool:
        """Return False if doctor finds a problem or cannot tell. Concurrent callers share one request."""
        if self._answer is None or (self._answer.done() and time.monotonic() > self._answered_at + _CACHE_S):
            address = f"\0dws-doctor/{os.geteuid()}/{cluster.hex()}/{__version__}"
            self._answer = asyncio.create_task(self._ask(address, ",".join(balancers)))
        return await asyncio.shield(self._answer)

    def close(self) -> None:
        if self._answer is not None:
            self._answer.cancel()
        self._stop_child()

    async def _ask(self, address: str, balancers: str) -> bool:
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                try:
                    return await self._exchange(address, balancers)
                except OSError:
                    # Another front end has just started the child, or has just stopped it.
                    return await self._exchange(address, balancers)
        except OSError as error:
            if time.monotonic() > self._warned_at + _RETRY_S:
                self._warned_at = time.monotonic()
                reason = str(error) or f"the checks took more than {_TIMEOUT_S:.0f} s"
                _log.warning("cannot tell an uptime checker whether the cluster has problems: %s", reason)
            return False
        finally:
            self._answered_at = time.monotonic()

    async def _exchange(self, address: str, balancers: str) -> bool:
        loop = asyncio.get_running_loop()
        with socket.socket(socket.AF_UNIX) as connection:
            connection.setblocking(False)
            try:
                connection.connect(address)
            except ConnectionRefusedError:
                self._start_child(address)
                connection.connect(address)
            check_same_user(connection)
            await loop.sock_sendall(connection, f"{balancers}\n".encode())
            if not (reply := await loop.sock_recv(connection, 1)):
                raise ConnectionResetError("the process that runs the checks has exited")
            return reply == HEALTHY

    def _start_child(self, address: str) -> None:
        if time.monotonic() < self._started_at + _RETRY_S:
            raise ConnectionRefusedError("the process that runs the checks exited soon after its start")
        self._stop_child()
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(address)
            listener.listen()
            self._started_at = time.monotonic()
            command = child_command("uptime-worker", self._settings)
            self._child = ChildProcess(command, stdin=listener.fileno())

    def _stop_child(self) -> None:
        if self._child is not None:
            self._child.finish()
            self._child = None
