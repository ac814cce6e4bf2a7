"""WebSockets without a socket: frames and times, and what an ASGI app's calls make of them."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from websockets.frames import Close, Frame, Opcode

from dws.apps.asgi_calls import MESSAGE_MAX_BYTES, PING_S, WebSocket, WebSocketCall
from dws.apps.exchange import ROOM_BYTES
from tests.apps.exchanges import Visitor, request

PING = b"\x89\x00"
ACCEPT, CLOSE = {"type": "websocket.accept"}, {"type": "websocket.close"}
LARGE = {"type": "websocket.send", "bytes": bytes(ROOM_BYTES)}


def frame(opcode: Opcode, data: bytes, fin: bool = True) -> bytes:
    return Frame(opcode, data, fin).serialize(mask=True)


def closing(code: int, reason: str = "") -> bytes:
    return Frame(Opcode.CLOSE, Close(code, reason).serialize()).serialize(mask=False)


CAME = {
    "a letter in two frames": (frame(Opcode.TEXT, b"\xc3", False) + frame(Opcode.CONT, b"\xa9"), ["é"], None),
    "last words": (frame(Opcode.BINARY, b"") + frame(Opcode.CLOSE, b"\x0f\xa0"), [b""], 4000),
    "no code": (frame(Opcode.CLOSE, b""), [], 1005),
    "no UTF-8": (frame(Opcode.TEXT, b"\xff") + frame(Opcode.TEXT, b"a"), [], 1007),
    "no mask": (b"\x81\x01a", [], 1002),
    "too large": (b"\x82\xff" + (MESSAGE_MAX_BYTES + 1).to_bytes(8), [], 1009),
}


@pytest.mark.parametrize(("data", "messages", "code"), CAME.values(), ids=CAME)
def test_frames_are_parsed_correctly_at_any_split_point(data: bytes, messages: Any, code: int | None) -> None:
    for at in range(len(data)):
        socket = WebSocket(0.0)
        socket.feed(data[:at], 0.0)
        socket.feed(data[at:], 0.0)
        assert (list(iter(socket.take, None)), socket.closed and socket.closed.code) == (messages, code)


@pytest.mark.parametrize(
    ("before", "after", "then"),
    [
        (b"", b"", closing(1011, "no reply to a ping within 20 s")),
        (b"", frame(Opcode.PONG, b""), PING),
        (frame(Opcode.BINARY, bytes(ROOM_BYTES)), b"", PING),
    ],
    ids=["silent", "it answers", "the app does not read"],
)
def test_a_silent_visitor_is_pinged(before: bytes, after: bytes, then: bytes) -> None:
    socket = WebSocket(0.0)
    socket.feed(before, 0.0)
    for now, sent in ((PING_S - 1, b""), (PING_S, PING)):
        socket.tick(now)
        assert socket.outgoing() == sent
    if after:
        socket.feed(after, PING_S)
    socket.tick(2 * PING_S)
    assert socket.outgoing() == then


def visitor_of(version: str = "13", *, is_slow: bool = False) -> Visitor:
    headers = [("sec-websocket-version", version), ("sec-websocket-key", "A" * 22 + "==")]
    return Visitor(request(headers=headers, websocket=True), is_slow=is_slow)


def run(app: Callable[..., Awaitable[None]], visitor: Visitor) -> None:
    asyncio.run(WebSocketCall(visitor.exchange, "chat").run(app, {"scheme": "http", "headers": []}))


def sending(*messages: Any) -> Callable[..., Awaitable[None]]:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        for message in messages:
            await send(message)

    return app


async def all_have_had_turns() -> None:
    for _ in range(50):
        await asyncio.sleep(0)


DENIAL = "websocket.http.response"
ENDINGS = {
    "it returns": ([ACCEPT], 101, closing(1000)),
    "a long reason": ([ACCEPT, CLOSE | {"code": 4000, "reason": "é" * 99}], 101, closing(4000, "é" * 61)),
    "refused": ([CLOSE], 403, b""),
    "denied": ([{"type": f"{DENIAL}.start", "status": 401}, {"type": f"{DENIAL}.body"}], 401, b""),
}


@pytest.mark.parametrize(("messages", "status", "body"), ENDINGS.values(), ids=ENDINGS)
def test_app_close_or_denial_sets_the_status_and_close_frame(messages: Any, status: int, body: bytes) -> None:
    run(sending(*messages), visitor := visitor_of())
    assert (visitor.status, visitor.body) == (status, body)


def test_app_exception_closes_the_websocket_with_1011() -> None:
    with pytest.raises(KeyError):
        run(sending(ACCEPT, {}), visitor := visitor_of())
    assert visitor.body == closing(1011)


def test_unsupported_websocket_version_is_refused_with_400() -> None:
    run(sending(ACCEPT), visitor := visitor_of("8"))
    assert (visitor.status, visitor.headers["sec-websocket-version"]) == (400, "13")


def test_send_blocks_on_a_slow_visitor_and_raises_on_disconnect() -> None:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        task = asyncio.ensure_future(sending(ACCEPT, LARGE, LARGE)(scope, receive, send))
        await all_have_had_turns()
        assert not task.done()
        visitor.exchange.leave()
        with pytest.raises(ConnectionError):
            await task

    run(app, visitor := visitor_of(is_slow=True))


@pytest.mark.parametrize("opcode", [Opcode.BINARY, Opcode.PING])
def test_unread_messages_or_pongs_apply_backpressure_to_the_visitor(opcode: Opcode) -> None:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        await send(ACCEPT)
        for _ in range(10):
            visitor.exchange.feed(frame(opcode, bytes(125)) * 1000, more=True)
        await all_have_had_turns()

    run(app, visitor := visitor_of(is_slow=True))
    assert not visitor.exchange.wants_body
