"""Sends the requests of all tunnels to the cluster's own nodes, with the admin client role.

The clients repeat lost requests. So the requests to a silent node are given up early, before they fill a
tunnel's window and block its requests to the other nodes.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

import zmq

from dws.auth.keyring import Keyring
from dws.auth.keys import RotatingKey
from dws.client.balancers import PING_S, SURVEY
from dws.client.tunnel import GATEWAYS_BALANCER
from dws.errors import TryAgain, Unreachable
from dws.protocol.messages import BalancersAre, Ping
from dws.protocol.roles import ADMIN
from dws.web.base.link import ClusterLink
from dws.web.base.local_calls import LocalCalls

#: When a request's memory is released without a reply. A large one may still be in a socket's queue.
_SMALL_OVERDUE_S: Final = 1.0
_LARGE_OVERDUE_S: Final = 3.5
#: No client waits longer for one reply.
_REPLY_TIMEOUT_S: Final = 60.0
_KEY_CHECK_EVERY_S: Final = 1.0


class Forwarder:
    """The sockets that a gateway's tunnels share. Use it only on the event loop's thread."""

    def __init__(self, link: ClusterLink, keyring: Keyring) -> None:
        self._link = link
        self._keyring = keyring
        self._balancers: list[str] = []
        self._heard_at: dict[str, float] = {}
        self._silent: set[str] = set()
        self._key_checked_at = time.monotonic()
        self._connect()

    def close(self) -> None:
        self._calls.close()

    async def resolve(self, endpoint: str) -> tuple[str, bool]:
        """Return a node's endpoint, and True if it is a balancer. Raises DwsError for any other address."""
        if endpoint == GATEWAYS_BALANCER:
            return self._link.calls.balancer, True
        if not self._is_known(endpoint):
            await self._link.client.internal.learn_servers()
            if isinstance(reply := await self._link.lookups.ask(SURVEY), BalancersAre):
                self._balancers = reply.balancers
            if not self._is_known(endpoint):
                # After a failover, a web server is unknown until it has registered again.
                raise TryAgain(f"{endpoint!r} is not a registered balancer or web server of this cluster")
        return endpoint, self._is_balancer(endpoint)

    def send(
        self, endpoint: str, request: object, data: bytes | None, *, is_large: bool,
        on_reply: Callable[[memoryview, memoryview | None], None], on_overdue: Callable[[], None],
    ) -> None:  # fmt: skip
        """Send a request. At least one callback is called, and a reply may still follow `on_overdue`."""
        sent_at = time.monotonic()
        self._follow_rotation(sent_at)
        if is_large and endpoint in self._silent:
            self._probe(endpoint)
            on_overdue()
            return
        route = self._calls.route(endpoint, request)

        def overdue() -> None:
            if is_large and self._heard_at.get(endpoint, 0.0) < sent_at and endpoint not in self._silent:
                self._silent.add(endpoint)
                self._calls.drop(route)  # frees the requests in the socket's queue
            on_overdue()

        def replied(body: memoryview | None, frame: zmq.Frame | None) -> None:
            if body is not None:
                timer.cancel()
                self._note_reply(endpoint, body)
                on_reply(body, None if frame is None else frame.buffer)

        timer = self._link.loop.call_later(_LARGE_OVERDUE_S if is_large else _SMALL_OVERDUE_S, overdue)
        with suppress(Unreachable):  # the request is lost, as it would be in a full queue
            self._calls.send_once(endpoint, request, _REPLY_TIMEOUT_S, replied, data)

    def _is_known(self, endpoint: str) -> bool:
        servers = self._link.calls.directory.servers.values()
        return any(it.endpoint == endpoint for it in servers) or self._is_balancer(endpoint)

    def _is_balancer(self, endpoint: str) -> bool:
        return endpoint in self._balancers or endpoint in self._link.balancers.endpoints

    def _probe(self, endpoint: str) -> None:
        with suppress(Unreachable):  # the next large request probes again
            self._calls.send_once(endpoint, Ping(), PING_S, lambda body, _: self._note_reply(endpoint, body))

    def _note_reply(self, endpoint: str, body: memoryview | None) -> None:
        if body is not None:
            self._heard_at[endpoint] = time.monotonic()
            self._silent.discard(endpoint)

    def _connect(self) -> None:
        key = self._key = self._keyring.keys.in_use(ADMIN, datetime.now(UTC))
        self._calls = LocalCalls(
            self._link.loop, self._link.balancer, self._keyring, key=RotatingKey(lambda: key)
        )

    def _follow_rotation(self, now: float) -> None:
        """Reconnect after a key rotation, because a client key expires even on an open connection."""
        if now - self._key_checked_at >= _KEY_CHECK_EVERY_S:
            self._key_checked_at = now
            if self._key != self._keyring.keys.in_use(ADMIN, datetime.now(UTC)):
                self._calls.close()
                self._connect()
