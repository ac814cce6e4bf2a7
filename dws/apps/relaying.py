"""The worker of `dws serve proxy`, which passes its requests to the relay that gateways use too."""

from typing import Final

from dws.apps.asgi import Asgi
from dws.apps.asgi_calls import HttpCall, Message, Receive, Send
from dws.apps.exchange import AppExchange, ClientDisconnected
from dws.apps.reply import UpstreamFailed, checked_headers
from dws.protocol.messages import DOWN
from dws.tenancy.records import Proxy, ProxyUpstream
from dws.tenancy.upstreams import Upstream
from dws.web.proxy.connection import (
    SWITCHING_PROTOCOLS,
    Dialer,
    NotConnected,
    ResponseFields,
    UpstreamConnection,
    UpstreamError,
)
from dws.web.proxy.relay import Relay
from dws.web.proxy.request_head import Request
from dws.web.server.headers import HttpError
from dws.web.server.writer import ClientGone

#: The worker's own timeout, which answers 504 and logs the request, ends a request before the relay's does.
_TIMEOUT_MARGIN_S: Final = 30.0


class _Visitor(HttpCall):
    """A request from a gateway, as the visitor of a relay."""

    pass_on = None

    @property
    def part_bytes(self) -> int:
        return self.exchange.room_bytes

    def is_gone(self) -> bool:
        exchange = self.exchange
        return exchange.is_gone or (exchange.is_draining and exchange.status == SWITCHING_PROTOCOLS)

    async def read(self) -> bytes:
        return await self._wait_for_value(self.exchange.receive)

    async def respond(self, status: int, fields: ResponseFields, part: bytes, more: bool) -> None:
        self.begin(status, *checked_headers(fields.headers()))
        await self._send_body(part, more)

    def switch(self, fields: ResponseFields, upstream: UpstreamConnection) -> None:
        protocol = fields.get("upgrade").decode("latin-1")
        self.begin(SWITCHING_PROTOCOLS, [("upgrade", protocol), *checked_headers(fields.headers())[0]], -1)
        self.flush()

    async def write(self, part: bytes, more: bool) -> None:
        await self._send_body(part, more)


class RelayLoop(Asgi):
    """The event loop of a proxy with one upstream. Its worker waits `timeout_s` for a response."""

    def __init__(self, upstream: Upstream, timeout_s: float, name: str) -> None:
        super().__init__(self._run_relay, name, ("", 0), 1)
        self._upstream = upstream
        self._settings = Proxy(
            "", upstreams=(ProxyUpstream(upstream.url),), timeout_s=timeout_s + _TIMEOUT_MARGIN_S,
            strip_prefix=upstream.strip_prefix,
        )  # fmt: skip
        self._dialer = Dialer()

    def trouble(self) -> str:
        """Return why the upstream is down, or "". Any thread may call this, after `start`."""
        [report] = self._relay.reports()
        return f"the upstream {self._upstream.url} is down: {report.text}" if report.state == DOWN else ""

    async def _connect(self, proxy: Proxy, upstream: ProxyUpstream) -> UpstreamConnection:
        return await self._dialer.connect(self._upstream)

    async def _run_relay(self, scope: Message, receive: Receive, send: Send) -> None:
        """Keep the relay for the lifespan of the loop. A new group needs its health before it starts."""
        await receive()
        self._relay = Relay(self._settings, self._connect, self._name)
        await self._relay.first_probes()
        await send({"type": "lifespan.startup.complete"})
        await receive()
        self._relay.close()
        await send({"type": "lifespan.shutdown.complete"})

    async def _respond(self, exchange: AppExchange) -> None:
        visitor, it = _Visitor(exchange, self._name), exchange.request
        request = Request(
            it.method, it.scheme, it.host, it.client, it.root, it.path, it.headers, it.size,
            it.target, it.upgrade, more=it.more, changes=it.vouched,
        )  # fmt: skip
        try:
            if not (request.more or request.upgrade):
                request.data = exchange.receive() or b""
            # A gateway can give a request to another process, unless it has begun to stream its body.
            await self._relay.forward(request, visitor, may_wait=request.more)
        except NotConnected as error:
            if request.more:
                visitor.fail(UpstreamFailed(error))
            else:
                exchange.refuse()
        except (UpstreamError, HttpError) as error:
            visitor.fail(UpstreamFailed(error))
        except (ClientGone, ClientDisconnected):
            exchange.end()
        except Exception as error:
            visitor.fail(error)
