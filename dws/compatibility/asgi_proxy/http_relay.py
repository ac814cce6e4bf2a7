"""Relays one HTTP request to the upstream, and its response back. Both bodies can stream at the same time."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Final

import aiohttp
from aiohttp.http import HttpProcessingError
from yarl import URL

from dws.apps.asgi_http import Message, Receive, Send, decoded
from dws.apps.exchange import ClientDisconnected, Headers
from dws.apps.reply import UpstreamFailed
from dws.compatibility.asgi_proxy.client import describe
from dws.compatibility.asgi_proxy.read_limit import limit_reads
from dws.web.server.forwarding import SAFE_METHODS, filter_response_headers

#: How often the connection of a silent response is checked.
_CHECK_S: Final = 1.0


async def relay_request(
    session: aiohttp.ClientSession, method: str, url: URL, headers: Headers, receive: Receive, send: Send,
    part_size: Callable[[], int] | None = None,
) -> None:  # fmt: skip
    first = await _next_request_part(receive)
    body = _streamed_body(first, receive) if first["more_body"] else first["body"] or None
    middlewares = () if body is None and method in SAFE_METHODS else (_without_retry,)
    async with session.request(
        method, url, headers=headers, data=body, allow_redirects=False, middlewares=middlewares
    ) as response:
        await relay_response(response, send, "http.response", part_size)


async def relay_response(
    response: aiohttp.ClientResponse, send: Send, kind: str, part_size: Callable[[], int] | None = None
) -> None:
    """Send the upstream's response to the visitor, as the ASGI messages `kind`.start and `kind`.body."""
    await send({"type": f"{kind}.start", "status": response.status, "headers": response_headers(response)})
    content = response.content
    protocol = response.connection.protocol if response.connection else None
    # The first part may be empty. It then sends the headers at once, which an event stream needs.
    part = content.read_nowait()
    while not content.at_eof():
        if part_size is not None:
            limit_reads(response, part_size())
        await send({"type": f"{kind}.body", "body": part, "more_body": True})
        del part  # The wait for the next part can be long.
        part = await _next_response_part(response)
    # A body without framing ends with its connection. aiohttp accepts even a reset as that end.
    is_framed = "content-length" in response.headers or "transfer-encoding" in response.headers
    if not is_framed and protocol is not None and isinstance(protocol.exception(), OSError):
        raise aiohttp.ClientPayloadError
    await send({"type": f"{kind}.body", "body": part})


def response_headers(response: aiohttp.ClientResponse) -> list[tuple[bytes, bytes]]:
    headers = filter_response_headers(decoded(response.raw_headers), keeps_length=True)
    return [(name.encode("latin-1"), value.strip(" \t").encode("latin-1")) for name, value in headers]


async def _next_response_part(response: aiohttp.ClientResponse) -> bytes:
    """Wait for body bytes. After a malformed chunk, aiohttp closes the connection without waking its reader,
    and only a new read raises an error."""
    while True:
        try:
            async with asyncio.timeout(_CHECK_S) as check:
                return await response.content.readany()
        except TimeoutError:
            if not check.expired():
                raise
        except (RuntimeError, HttpProcessingError) as error:
            raise aiohttp.ClientPayloadError from error


async def _next_request_part(receive: Receive) -> Message:
    message = await receive()
    if message["type"] == "http.disconnect":
        raise ClientDisconnected("the client disconnected during its upload")
    return message


async def _streamed_body(part: Message, receive: Receive) -> AsyncIterator[bytes]:
    yield part.pop("body")
    while part["more_body"]:
        part = await _next_request_part(receive)
        if part["body"]:
            yield part.pop("body")


async def _without_retry(
    request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Hide a broken connection from aiohttp, which would repeat a PUT or DELETE that may have had effects."""
    try:
        return await handler(request)
    except aiohttp.ClientError as error:
        raise UpstreamFailed(describe(error)) from error
