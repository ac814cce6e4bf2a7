"""The probes that find out whether an upstream is healthy."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import closing, suppress
from time import monotonic
from typing import Final

from dws.protocol.app_streams import PART_MIN_BYTES
from dws.protocol.messages import DOWN, UP, AppRequest, UpstreamReport
from dws.tenancy.records import Proxy, ProxyUpstream
from dws.tenancy.upstreams import parse_upstream
from dws.web.relay.connection import UpstreamConnection, UpstreamError
from dws.web.relay.dialer import NotConnected
from dws.web.relay.request_head import request_head
from dws.web.server.headers import HttpError, url_path

_RESPONSE_TIMEOUT_S: Final = 5.0
#: `dws proxy add` waits for the first probe, and a slow home page says nothing about health.
_FIRST_TIMEOUT_S: Final = 2.0
#: Docker accepts connections at the port of a stopped application, and closes them within this time.
_HOLD_S: Final = 0.1

#: Opens a connection to one of a proxy's upstreams, in a task. Raises NotConnected.
Connect = Callable[[Proxy, ProxyUpstream], Coroutine[object, None, UpstreamConnection]]


async def probe(proxy: Proxy, upstream: ProxyUpstream, connect: Connect, *, asks: bool) -> UpstreamReport:
    """Return an upstream's health: whether its health path has a status below 400, if the proxy has one.

    Otherwise it is enough that a connection stays open. With `asks`, the report then also describes the
    answer to a request for the proxy's own path.
    """
    target = proxy.health_path or ("/" if proxy.strip_prefix else url_path(f"{proxy.path}/"))
    headers = [("user-agent", "dws-probe"), ("connection", "close")]
    host = "" if "*" in proxy.host else proxy.host
    request = AppRequest(0, "GET", "", host, "", "", "", "", headers, target=target)
    try:
        head = request_head(request, parse_upstream(upstream.url), proxy.request_headers)
        connection = await connect(proxy, upstream)
    except HttpError as error:
        return UpstreamReport(DOWN, error.text)
    except NotConnected as error:
        return error.report
    with closing(connection):
        if proxy.health_path:
            status, text = await _ask(connection, head, target, _RESPONSE_TIMEOUT_S)
            return UpstreamReport(UP if 0 < status < 400 else DOWN, text)
        await asyncio.sleep(_HOLD_S)
        if not connection.is_idle:
            text = "it does not speak HTTP" if connection.take() else "it closes each connection at once"
            return UpstreamReport(DOWN, text)
        status, text = await _ask(connection, head, target, _FIRST_TIMEOUT_S) if asks else (0, "")
        if status == 400 and upstream.url.startswith("http://"):
            text += "; check whether it expects https://, or another Host header"
        elif status == 502:
            text += "; check whether it is another proxy, which may lead back to this one"
        return UpstreamReport(UP, text)


async def _ask(connection: UpstreamConnection, head: bytes, path: str, timeout_s: float) -> tuple[int, str]:
    """Return the status of the response, or 0, and a description."""
    began = monotonic()
    connection.send_request(head, is_head=False)
    try:
        await asyncio.wait_for(connection.response(), timeout_s)
    except TimeoutError:
        return 0, f"it accepts connections, but did not answer GET {path} within {timeout_s:g} s"
    except UpstreamError as error:
        return 0, f"GET {path} failed: {error}"
    took_ms = (monotonic() - began) * 1000
    # Many servers log an error if a client leaves in the middle of a response.
    with suppress(TimeoutError, UpstreamError):
        async with asyncio.timeout(_HOLD_S):
            while await connection.read(PART_MIN_BYTES):
                pass
    return connection.status, f"it answered GET {path} with status {connection.status} in {took_ms:.0f} ms"
