"""The ASGI app of `dws serve proxy`. Its server must cancel a request that times out or loses its visitor."""

from typing import Final

import aiohttp
from yarl import URL

from dws.apps.asgi_http import PART_SIZE, Message, Receive, Send
from dws.apps.reply import UpstreamDown, UpstreamFailed
from dws.compatibility.asgi_proxy.client import describe, is_connect_failure, new_connector, new_session
from dws.compatibility.asgi_proxy.health import UpstreamHealth
from dws.compatibility.asgi_proxy.http_relay import relay_request
from dws.compatibility.asgi_proxy.translate import is_looping, upstream_headers, upstream_path
from dws.compatibility.asgi_proxy.websocket_relay import relay_websocket
from dws.tenancy.upstreams import Upstream

#: A stalled connection outlives its request's timeout by this much, so that the visitor gets 504, not 502.
_STALL_MARGIN_S: Final = 30.0


class ProxyApp:
    """A reverse proxy for one upstream. `timeout_s` is how long the app worker waits for a response."""

    def __init__(self, upstream: Upstream, timeout_s: float, health: UpstreamHealth | None = None) -> None:
        self._health = health
        self._upstream = upstream
        self._timeout_s = timeout_s

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self._lifespan(receive, send)
            return
        try:
            await self._relay(scope, receive, send)
        except (aiohttp.ClientError, UpstreamFailed) as error:
            reason = describe(error) if isinstance(error, aiohttp.ClientError) else error
            text = f"the upstream {self._upstream.url} failed: {reason}"
            if self._health is not None and any(map(is_connect_failure, (error, error.__cause__))):
                self._health.mark_down(text)
                raise UpstreamDown from error
            raise UpstreamFailed(text) from error

    async def _lifespan(self, receive: Receive, send: Send) -> None:
        await receive()
        self._connector = new_connector(self._timeout_s + _STALL_MARGIN_S)
        self._session = new_session(self._connector)
        if self._health is not None:
            await self._health.start()
        async with self._connector, self._session:
            await send({"type": "lifespan.startup.complete"})
            await receive()
        if self._health is not None:
            self._health.close()
        await send({"type": "lifespan.shutdown.complete"})

    async def _relay(self, scope: Message, receive: Receive, send: Send) -> None:
        upstream = self._upstream
        if is_looping(scope):
            raise UpstreamFailed("it leads back to this proxy; use the backend's address, not a gateway's")
        url = URL.build(
            scheme=upstream.scheme, authority=upstream.authority, path=upstream_path(upstream, scope),
            query_string=scope["query_string"].decode(), encoded=True,
        )  # fmt: skip
        headers = upstream_headers(upstream, scope)
        if scope["type"] == "websocket":
            await relay_websocket(self._connector, url, headers, scope["subprotocols"], receive, send)
        else:
            await relay_request(
                self._session, scope["method"], url, headers, receive, send, scope.get(PART_SIZE)
            )
