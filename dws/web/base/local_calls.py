"""A gateway's request sender, which reaches the web servers of its own host through their Unix sockets."""

import asyncio
from contextlib import suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final

import zmq

from dws.auth.keyring import Keyring
from dws.auth.keys import RotatingKey
from dws.errors import Unreachable
from dws.protocol.messages import ServerRef
from dws.sdk.transport.leader_rpc import LeaderCalls
from dws.sdk.transport.local_routes import OFFER_REQUEST, OFFER_TIMEOUT_S, PAGE_REQUESTS, LocalRoutes

#: The most web servers that are asked at once for a Unix socket, and that a gateway calls its own.
_OWN_MAX: Final = 16
_OFFER_POLL_S: Final = 0.005


class LocalCalls(LeaderCalls):
    """A request sender that prefers a web server's Unix socket. Callers always name the TCP endpoint.

    It authenticates with `key`, which by default is the node key of `keyring`.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, balancer: str, keyring: Keyring | None,
        max_stale_s: float = 0.0, place: str = "", *, key: RotatingKey | None = None,
    ) -> None:  # fmt: skip
        key = key or (keyring.key if keyring else None)
        super().__init__(loop, balancer, key.secure if key else None, max_stale_s, place)
        self._routes = LocalRoutes(key)
        self._silent: dict[int, int] = {}
        """The incarnation of each server that an upload has waited for in vain. No other upload waits."""

    def route(self, endpoint: str, message: object) -> str:
        if type(message) not in PAGE_REQUESTS:
            return endpoint
        if (route := self._routes.route(endpoint, message)) == endpoint:
            self._ask_for_offer(endpoint)
        return route

    async def own_servers(self) -> list[int]:
        """Return the web servers of this host. If none is known, ask some servers, and wait for replies."""
        until = self.loop.time() + OFFER_TIMEOUT_S
        while not any(map(self.data_directory, self.directory.servers)) and (awaited := self._ask_servers()):
            if self.loop.time() >= until:
                self._silent.update((it.number, it.incarnation) for it in awaited)
                break
            await asyncio.sleep(_OFFER_POLL_S)
        return list(islice(filter(self.data_directory, self.directory.servers), _OWN_MAX))

    def _ask_servers(self) -> list[ServerRef]:
        """Ask for the offers that are due. Return the servers that an upload should wait for."""
        servers = list(islice(self.directory.servers.values(), _OWN_MAX))
        for server in servers:
            self._ask_for_offer(server.endpoint)
        pending = (it for it in servers if self._routes.is_pending(it.endpoint))
        return [it for it in pending if self._silent.get(it.number) != it.incarnation]

    def _ask_for_offer(self, endpoint: str) -> None:
        if self._routes.should_ask(endpoint):
            with suppress(Unreachable):  # the next request to that server reports the same error
                self.call(endpoint, OFFER_REQUEST, OFFER_TIMEOUT_S, partial(self._on_offer, endpoint))

    def data_directory(self, number: int) -> Path | None:
        """Return the data directory of the web server with this number, if its Unix socket is connected."""
        known = self.directory.servers.get(number)
        return self._routes.data_directory(known.endpoint) if known else None

    def _on_offer(self, endpoint: str, reply: object) -> None:
        if (socket := self._routes.take_offer(self._calls, endpoint, reply)) is not None:
            events = self._routes.links[socket].monitor.socket
            self.loop.add_reader(events.fileno(), self._on_connection_event, socket)
            self._on_connection_event(socket)

    def _on_connection_event(self, socket: "zmq.Socket[bytes]") -> None:
        if (link := self._routes.links[socket]).has_ended():
            self._readable(socket)
            self.drop(link.endpoint)

    def _socket_changed(self, socket: "zmq.Socket[bytes]", added: bool) -> None:
        super()._socket_changed(socket, added)
        if not added and (link := self._routes.links.get(socket)):
            self.loop.remove_reader(link.monitor.socket.fileno())
            self._routes.forget(socket)
