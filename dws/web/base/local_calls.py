"""A gateway's request sender, which reaches the web servers of its own host through their Unix sockets.

Requests use TCP until a server's Unix socket has accepted the gateway's key, and again as soon as that
connection ends. An upload that began over TCP stays there, so that its parts arrive in order.
"""

import asyncio
import logging
import os
import time
from collections import deque
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import Final

import zmq

from dws.auth.keyring import Keyring
from dws.auth.keys import RotatingKey
from dws.errors import DwsError, Unreachable
from dws.protocol.limits import CHUNK_BYTES
from dws.protocol.messages import Assemble, Commit, Digests, Fetch, LocalSocketIs, Ping, Read, Stage, Unstage
from dws.runtime.local_socket import PrivateDirectory, network_id
from dws.sdk.transport.leader_rpc import LeaderCalls
from patterns.zeromq.curve import dial_unencrypted
from patterns.zeromq.sockets import Monitor

_log = logging.getLogger("dws.gateway")

_PAGE_REQUESTS: Final = frozenset({Fetch, Read, Digests, Stage, Assemble, Commit, Unstage})
_REPLY_TIMEOUT_S: Final = 2.0
#: How long TCP is used after a server offered no usable socket. It may be upgraded or moved in that time.
_RETRY_S: Final = 60.0
_SERVERS_MAX: Final = 1024
_UPLOADS_MAX: Final = 256


class _Server:
    """What a gateway knows about the way to one web server."""

    def __init__(self) -> None:
        self.ask_at = 0.0
        self.local_endpoint = ""
        """The endpoint of the Unix socket, while it is connected."""
        self.data: Path | None = None
        self.tcp_uploads: deque[bytes] = deque(maxlen=_UPLOADS_MAX)
        """The batch ids of the latest uploads that began over TCP."""

    def is_local(self, batch: bytes | None) -> bool:
        """Return True if a request may use the Unix socket. `batch` identifies its upload, if it has one."""
        if batch is not None:
            if batch in self.tcp_uploads:
                return False
            if not self.local_endpoint:
                self.tcp_uploads.appendleft(batch)
        return bool(self.local_endpoint)


class LocalCalls(LeaderCalls):
    """A request sender that prefers a web server's Unix socket. Callers always name the TCP endpoint.

    It authenticates with `key`, which by default is the node key of `keyring`.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, balancer: str, keyring: Keyring | None,
        max_stale_s: float = 0.0, place: str = "", *, key: RotatingKey | None = None,
    ) -> None:  # fmt: skip
        self._key = key or (keyring.key if keyring else None)
        super().__init__(loop, balancer, self._key.secure if self._key else None, max_stale_s, place)
        self._servers: dict[str, _Server] = {}
        self._connections: dict[zmq.Socket[bytes], tuple[_Server, Monitor, PrivateDirectory]] = {}

    def route(self, endpoint: str, message: object) -> str:
        if type(message) not in _PAGE_REQUESTS:
            return endpoint
        if (server := self._servers.get(endpoint)) is None:
            if len(self._servers) >= _SERVERS_MAX:
                self._servers = {each: it for each, it in self._servers.items() if it.ask_at == inf}
            server = self._servers[endpoint] = _Server()
        if server.is_local(getattr(message, "batch", None)):
            return server.local_endpoint
        if time.monotonic() >= server.ask_at:
            with suppress(Unreachable):  # the request itself reports the same error
                on_offer = partial(self._on_offer, server)
                self.call(endpoint, Ping(wants_local_socket=True), _REPLY_TIMEOUT_S, on_offer)
                server.ask_at = inf
        return endpoint

    def data_directory(self, number: int) -> Path | None:
        """Return the data directory of the web server with this number, if its Unix socket is connected."""
        known = self.directory.servers.get(number)
        server = self._servers.get(known.endpoint) if known else None
        return server.data if server and server.local_endpoint else None

    def _on_offer(self, server: _Server, reply: object) -> None:
        server.ask_at = time.monotonic() + (_REPLY_TIMEOUT_S if isinstance(reply, DwsError) else _RETRY_S)
        try:
            if type(reply) is LocalSocketIs and reply.network == network_id():
                self._connect(server, Path(os.fsdecode(reply.path)))
        except (OSError, zmq.ZMQError) as error:
            _log.debug("using TCP, because a web server's Unix socket cannot be opened: %s", error)

    def _connect(self, server: _Server, path: Path) -> None:
        if not path.is_socket():
            return  # the server's container has another file system
        directory = PrivateDirectory(path.parent)
        endpoint = directory.endpoint(path.name)

        def prepare(socket: "zmq.Socket[bytes]") -> None:
            socket.setsockopt(zmq.RECONNECT_IVL, -1)  # a restarted server has another socket
            # With the default size, both sides would be woken several times for each chunk.
            socket.setsockopt(zmq.SNDBUF, CHUNK_BYTES)
            if self._key is not None:
                dial_unencrypted(socket, self._key().pair)
            self._connections[socket] = server, Monitor(socket, zmq.EVENT_CLOSED), directory

        try:
            socket = self._calls.link(endpoint, prepare)
        except zmq.ZMQError:
            directory.close()
            raise
        server.ask_at, server.data = inf, path.parent.parent
        _, monitor, _ = self._connections[socket]
        self.loop.add_reader(monitor.socket.fileno(), self._on_connection_event, socket, endpoint)
        self._on_connection_event(socket, endpoint)

    def _on_connection_event(self, socket: "zmq.Socket[bytes]", endpoint: str) -> None:
        server, monitor, _ = self._connections[socket]
        for is_connected in monitor.drain():
            if not is_connected:
                self._readable(socket)
                self.drop(endpoint)
                return
            server.local_endpoint = endpoint

    def _socket_changed(self, socket: "zmq.Socket[bytes]", added: bool) -> None:
        super()._socket_changed(socket, added)
        if not added and socket in self._connections:
            server, monitor, directory = self._connections.pop(socket)
            server.ask_at = 0.0 if server.local_endpoint else time.monotonic() + _RETRY_S
            server.local_endpoint = ""
            self.loop.remove_reader(monitor.socket.fileno())
            monitor.close()
            directory.close()
