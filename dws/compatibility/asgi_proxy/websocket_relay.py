"""Relays one WebSocket between a visitor and the upstream: the handshake, the messages and the close code."""

import asyncio
from collections.abc import Sequence
from contextlib import closing, suppress

import aiohttp
from aiohttp import ClientWebSocketResponse, WSMsgType
from websockets.frames import EXTERNAL_CLOSE_CODES, CloseCode
from yarl import URL

from dws.apps.asgi_http import Message, Receive, Send
from dws.apps.exchange import ClientDisconnected, Headers
from dws.apps.reply import UpstreamFailed
from dws.apps.websocket import MESSAGE_MAX_BYTES
from dws.compatibility.asgi_proxy.client import new_session
from dws.compatibility.asgi_proxy.http_relay import relay_response, response_headers


class _Refused(Exception):
    """The upstream answered the handshake with an ordinary HTTP response."""


class _Handshake:
    """A middleware that keeps the handshake's response, which aiohttp would discard or follow elsewhere."""

    response: aiohttp.ClientResponse

    async def __call__(
        self, request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        self.response = await handler(request)
        if self.response.status != 101:
            raise _Refused
        return self.response


async def relay_websocket(
    connector: aiohttp.TCPConnector, url: URL, headers: Headers, subprotocols: Sequence[str],
    receive: Receive, send: Send,
) -> None:  # fmt: skip
    await receive()  # websocket.connect
    handshake = _Handshake()
    async with new_session(connector, handshake) as session:
        try:
            upstream = await session.ws_connect(
                url, headers=headers, protocols=subprotocols, autoclose=False,
                max_msg_size=MESSAGE_MAX_BYTES + 1,  # this limit is exclusive
            )  # fmt: skip
        except _Refused:
            with closing(handshake.response) as response:
                await relay_response(response, send, "websocket.http.response")
            return
        with closing(handshake.response) as response:
            fields = [it for it in response_headers(response) if not it[0].startswith(b"sec-websocket-")]
            await send({"type": "websocket.accept", "subprotocol": upstream.protocol, "headers": fields})
            await _relay_messages(upstream, receive, send)


async def _relay_messages(upstream: ClientWebSocketResponse, receive: Receive, send: Send) -> None:
    async with asyncio.TaskGroup() as tasks:
        to_visitor = tasks.create_task(_to_visitor(upstream, send))
        disconnect = await _to_upstream(upstream, receive)
        to_visitor.cancel()
    # If the visitor's connection broke, the upstream's connection also ends without a close frame.
    if disconnect["code"] != CloseCode.ABNORMAL_CLOSURE:
        await upstream.close(code=_sendable(disconnect["code"]), message=disconnect["reason"].encode())
    if not to_visitor.cancelled() and (failure := to_visitor.result()):
        raise UpstreamFailed(failure)


async def _to_upstream(upstream: ClientWebSocketResponse, receive: Receive) -> Message:
    """Relay messages until the visitor's WebSocket has closed. Return the ASGI message that says so."""
    while (message := await receive())["type"] == "websocket.receive":
        # `_to_visitor` reports the end of the connection, after the upstream's last messages.
        with suppress(OSError, aiohttp.ClientConnectionError):
            if "text" in message:
                await upstream.send_str(message["text"])
            else:
                await upstream.send_bytes(message["bytes"])
    return message


async def _to_visitor(upstream: ClientWebSocketResponse, send: Send) -> str:
    """Relay the upstream's messages, then close the visitor's WebSocket. Return what failed, or ""."""
    while (message := await _next_message(upstream)).type in (WSMsgType.TEXT, WSMsgType.BINARY):
        key = "text" if message.type is WSMsgType.TEXT else "bytes"
        try:
            await send({"type": "websocket.send", key: message.data})
        except ClientDisconnected:
            # A visitor who has only stopped reading is still connected.
            await send({"type": "websocket.close", "code": CloseCode.GOING_AWAY})
            return ""
    if message.type is WSMsgType.CLOSE:
        await send({"type": "websocket.close", "code": _sendable(message.data), "reason": message.extra})
        return ""
    await send({"type": "websocket.close", "code": CloseCode.INTERNAL_ERROR})
    return f"its WebSocket broke: {message.data or 'the connection ended without a close frame'}"


async def _next_message(upstream: ClientWebSocketResponse) -> aiohttp.WSMessage:
    try:
        return await upstream.receive()
    except OSError as error:  # aiohttp could not answer a ping
        return aiohttp.WSMessage(WSMsgType.ERROR, error, None)


def _sendable(code: int) -> int:
    """Return `code` if a close frame may contain it. A close without a code becomes a normal close."""
    return code if code in EXTERNAL_CLOSE_CODES or 3000 <= code < 5000 else CloseCode.NORMAL_CLOSURE
