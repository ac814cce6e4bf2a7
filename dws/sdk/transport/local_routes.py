"""The choice between TCP and the Unix socket of a web server on the same host, which needs no encryption.

Requests use TCP until a server's Unix socket has accepted the sender's key, and again as soon as that
connection ends. An upload that began over TCP stays there, so that its parts arrive in order.
"""

import logging
import os
import sys
import time
from collections import deque
from collections.abc import Callable
from contextlib import closing
from math import inf
from pathlib import Path
from typing import Any, Final, NamedTuple

import zmq

from dws.auth.keys import ClientKey
from dws.errors import DwsError
from dws.protocol.limits import CHUNK_BYTES
from dws.protocol.messages import (
    Assemble,
    Commit,
    CommitFile,
    Digests,
    Fetch,
    LocalSocketIs,
    Ping,
    Read,
    Stage,
    Unstage,
)
from dws.runtime.local_socket import PrivateDirectory, network_id
from patterns.zeromq.calls import Calls
from patterns.zeromq.curve import dial_unencrypted
from patterns.zeromq.sockets import Monitor

_log = logging.getLogger("dws.client")

OFFER_REQUEST: Final = Ping(wants_local_socket=True)
OFFER_TIMEOUT_S: Final = 2.0
PAGE_REQUESTS: Final = frozenset({Fetch, Read, Digests, Stage, Assemble, Commit, CommitFile, Unstage})
#: How long TCP is used after a server offered no usable socket. It may be upgraded or moved in that time.
_RETRY_S: Final = 60.0
#: Connecting to a Unix socket does not wait for the server, only for ZeroMQ's I/O thread.
_CONNECT_MS: Final = 1000
_SERVERS_MAX: Final = 1024
_UPLOADS_MAX: Final = 256


class _Server:
    """What a sender knows about the way to one web server."""

    def __init__(self) -> None:
        self.ask_at = 0.0
        self.is_asked = False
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


class LocalLink(NamedTuple):
    """A connection to a web server's Unix socket."""

    server: _Server
    endpoint: str
    monitor: Monitor

    def has_ended(self) -> bool:
        """Process the connection's events. If this returns True, drop the connection to `endpoint`."""
        for event in self.monitor.events():
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                self.server.local_endpoint = self.endpoint
            elif event != zmq.EVENT_CONNECTED:
                return True
        return False


class LocalRoutes:
    """The ways from one sender to the web servers, which are always named by their TCP endpoints."""

    def __init__(self, key: Callable[[], ClientKey] | None) -> None:
        self.links: dict[zmq.Socket[bytes], LocalLink] = {}
        self._key = key
        self._servers: dict[str, _Server] = {}

    def route(self, endpoint: str, message: object) -> str:
        """Return the endpoint through which one of the PAGE_REQUESTS is sent."""
        server = self._server(endpoint)
        return server.local_endpoint if server.is_local(getattr(message, "batch", None)) else endpoint

    def should_ask(self, endpoint: str) -> bool:
        """Return True if the caller must now send OFFER_REQUEST, and pass the reply to `take_offer`."""
        server, now = self._server(endpoint), time.monotonic()
        if is_due := now >= server.ask_at and sys.platform == "linux":
            server.ask_at, server.is_asked = now + OFFER_TIMEOUT_S, True
        return is_due

    def is_pending(self, endpoint: str) -> bool:
        """Return True while a web server's offer, or the handshake on its Unix socket, is awaited."""
        server = self._server(endpoint)
        return not server.local_endpoint and (server.is_asked or server.ask_at == inf)

    def take_offer(self, calls: Calls[Any], endpoint: str, reply: object) -> "zmq.Socket[bytes] | None":
        """Connect to the Unix socket that a reply offers, if it is usable. Return the new key of `links`."""
        server = self._server(endpoint)
        server.is_asked = False
        if isinstance(reply, DwsError) or server.ask_at == inf:
            return None
        server.ask_at = time.monotonic() + _RETRY_S
        try:
            if type(reply) is LocalSocketIs and reply.network == network_id():
                path = Path(os.fsdecode(reply.path))
                # The server's container may have another file system.
                return self._connect(calls, server, path) if path.is_socket() else None
        except (OSError, zmq.ZMQError) as error:
            _log.debug("using TCP, because a web server's Unix socket cannot be opened: %s", error)
        return None

    def data_directory(self, endpoint: str) -> Path | None:
        """Return the data directory of a web server, if its Unix socket is connected."""
        server = self._servers.get(endpoint)
        return server.data if server and server.local_endpoint else None

    def forget(self, socket: "zmq.Socket[bytes]") -> None:
        """Return to TCP if `socket`, which is about to be closed, belongs to one of the `links`."""
        if link := self.links.pop(socket, None):
            link.server.ask_at = 0.0 if link.server.local_endpoint else time.monotonic() + _RETRY_S
            link.server.local_endpoint = ""
            link.monitor.close()

    def _server(self, endpoint: str) -> _Server:
        if (server := self._servers.get(endpoint)) is None:
            if len(self._servers) >= _SERVERS_MAX:
                self._servers = {each: it for each, it in self._servers.items() if it.ask_at == inf}
            server = self._servers[endpoint] = _Server()
        return server

    def _connect(self, calls: Calls[Any], server: _Server, path: Path) -> "zmq.Socket[bytes] | None":
        def prepare(socket: "zmq.Socket[bytes]") -> None:
            socket.setsockopt(zmq.RECONNECT_IVL, -1)  # a restarted server has another socket
            # With the default size, both sides would be woken several times for each chunk.
            socket.setsockopt(zmq.SNDBUF, CHUNK_BYTES)
            if self._key is not None:
                dial_unencrypted(socket, self._key().pair)
            monitor = Monitor(socket, zmq.EVENT_CONNECTED | zmq.EVENT_CLOSED)
            self.links[socket] = LocalLink(server, endpoint, monitor)

        # The directory is open only while connecting, or an idle client would keep the server's disk busy.
        with closing(PrivateDirectory(path.parent)) as directory:
            endpoint = directory.endpoint(path.name)
            socket = calls.link(endpoint, prepare)
            if not self.links[socket].monitor.socket.poll(_CONNECT_MS):
                calls.drop(endpoint)
                return None
        server.ask_at, server.data = inf, path.parent.parent
        return socket
