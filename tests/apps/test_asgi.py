"""ASGI apps: their lifespan, what they receive, how their answers go out, and what becomes of bad ones."""

import asyncio
import logging
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import pytest

from dws.apps.asgi import Asgi
from dws.apps.exchange import ROOM_BYTES
from dws.apps.reply import PART_BYTES
from dws.errors import ConfigError
from tests.apps.exchanges import Visitor, request
from tests.support.waiting import until

Message = dict[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
APP = Callable[[Message, Receive, Send], Awaitable[None]]

START = {"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"text/plain")]}


def part(body: bytes, more: bool = False) -> Message:
    return {"type": "http.response.body", "body": body, "more_body": more}


def http(app: APP) -> APP:
    """The app for requests alone."""

    async def only(scope: Message, receive: Receive, send: Send) -> None:
        assert scope["type"] == "http"
        await app(scope, receive, send)

    return only


@contextmanager
def started(app: APP) -> Iterator[Asgi]:
    asgi = Asgi(app, "shop", ("127.0.0.1", 8080), threads=2)
    asgi.start()
    try:
        yield asgi
    finally:
        asgi.stop()


def is_over(visitor: Visitor) -> bool:
    return visitor.exchange.ended or bool(visitor.exchange.broken)


def visit(app: APP, visitor: Visitor | None = None) -> Visitor:
    visitor = visitor or Visitor()
    with started(http(app)) as asgi:
        asgi.begin(visitor.exchange)
        until(lambda: is_over(visitor), "the answer")
    return visitor


# Lifespan


def test_lifespan_starts_before_requests_and_shuts_down_after_them() -> None:
    events = []

    async def app(scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            events.append((await receive())["type"])
            scope["state"]["answer"] = b"42"
            await send({"type": "lifespan.startup.complete"})
            events.append((await receive())["type"])
            await send({"type": "lifespan.shutdown.complete"})
        else:
            events.append("http")
            await send(START)
            await send(part(scope["state"]["answer"]))

    visitor = Visitor()
    with started(app) as asgi:
        asgi.begin(visitor.exchange)
        until(lambda: is_over(visitor), "the answer")
    assert visitor.body == b"42"
    assert events == ["lifespan.startup", "http", "lifespan.shutdown"]


def test_failed_startup_raises_config_error_with_the_reason(caplog: pytest.LogCaptureFixture) -> None:
    async def app(scope: Message, receive: Receive, send: Send) -> None:
        await receive()
        await send({"type": "lifespan.startup.failed", "message": "Traceback:\n  …\nValueError: no database"})

    asgi = Asgi(app, "shop", ("127.0.0.1", 8080), threads=2)
    with pytest.raises(ConfigError, match=r"^app shop: startup failed: ValueError: no database$"):
        asgi.start()
    assert "Traceback" in caplog.text


def test_error_during_lifespan_shutdown_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def app(scope: Message, receive: Receive, send: Send) -> None:
        await receive()
        await send({"type": "lifespan.startup.complete"})
        await receive()
        raise ValueError("cannot close")

    with started(app):
        pass
    assert "app shop: the lifespan handler failed" in caplog.text
    assert "ValueError: cannot close" in caplog.text


def test_stop_cancels_running_requests(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("dws.apps.asgi._FINISH_S", 0.05)
    visitor = Visitor()

    async def app(scope: Message, receive: Receive, send: Send) -> None:
        await send(START)
        await send(part(b"one", more=True))
        await asyncio.Event().wait()

    with started(http(app)) as asgi:
        asgi.begin(visitor.exchange)
        until(lambda: visitor.parts, "the answer's beginning")
    assert visitor.exchange.broken
    assert "CancelledError" in caplog.text


def test_system_exit_in_a_background_task_does_not_stop_the_loop(caplog: pytest.LogCaptureFixture) -> None:
    async def leave() -> None:
        raise SystemExit(3)

    tasks = []

    async def app(scope: Message, receive: Receive, send: Send) -> None:
        tasks.append(asyncio.create_task(leave()))
        await asyncio.wait(tasks)
        await send(START)
        await send(part(b"still there"))

    assert visit(app).body == b"still there"
    assert "a background task raised SystemExit or KeyboardInterrupt" in caplog.text
    assert isinstance(tasks[0].exception(), SystemExit)


# What an app receives


def test_http_scope_matches_the_asgi_specification() -> None:
    scopes: list[Message] = []

    async def app(scope: Message, receive: Receive, send: Send) -> None:
        scopes.append(scope)
        await send(START)
        await send(part(b""))

    asked = request(
        "PUT",
        "/a b/ü",
        root="/shop",
        raw_path="/shop/a%20b%2f%C3%BC",
        query="q=%20",
        headers=[("X-One", "ü"), ("x-one", "2")],
        host="a.example:81",
    )
    visit(app, Visitor(asked))
    assert scopes == [
        {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.3"},
            "http_version": "1.1",
            "method": "PUT",
            "scheme": "http",
            "path": "/shop/a b/ü",
            "raw_path": b"/shop/a%20b%2f%C3%BC",
            "query_string": b"q=%20",
            "root_path": "/shop",
            "headers": [(b"host", b"a.example:81"), (b"x-one", b"\xfc"), (b"x-one", b"2")],
            "client": ("192.0.2.7", 4242),
            "server": ("127.0.0.1", 8080),
        }
    ]


def test_request_body_is_streamed_and_followed_by_a_disconnect() -> None:
    received: list[Message] = []

    async def app(scope: Message, receive: Receive, send: Send) -> None:
        while not received or received[-1]["more_body"]:
            received.append(await receive())
        await send(START)
        await send(part(b"read"))
        received.append(await receive())

    visitor = Visitor(request("POST", size=6, more=True), b"one")
    with started(http(app)) as asgi:
        asgi.begin(visitor.exchange)
        until(lambda: received, "the body's beginning is there before its end")
        visitor.exchange.feed(b"two", more=False)
        until(lambda: len(received) == 4, "the end")
    assert visitor.body == b"read"
    assert [(message.get("body"), message.get("more_body")) for message in received] == [
        (b"one", True), (b"two", True), (b"", False), (None, None),
    ]  # fmt: skip
    assert received[-1] == {"type": "http.disconnect"}


def test_a_whole_body_comes_in_one_message() -> None:
    async def app(scope: Message, receive: Receive, send: Send) -> None:
        message = await receive()
        assert not message["more_body"]
        await send(START)
        await send(part(message["body"]))

    assert visit(app, Visitor(body=b"whole")).body == b"whole"
    assert visit(app).body == b""


def test_waiting_app_receives_a_disconnect_when_the_client_leaves() -> None:
    received: list[str] = []

    async def app(scope: Message, receive: Receive, send: Send) -> None:
        while len(received) < 3:
            received.append((await receive())["type"])

    visitor = Visitor()
    with started(http(app)) as asgi:
        asgi.begin(visitor.exchange)
        until(lambda: received, "the request")
        visitor.exchange.leave()
        until(lambda: len(received) == 3, "the news")
    assert received == ["http.request", "http.disconnect", "http.disconnect"]


def test_requests_share_no_context() -> None:
    variable: ContextVar[str] = ContextVar("variable", default="clean")
    variable.set("of who begins")

    async def app(scope: Message, receive: Receive, send: Send) -> None:
        seen = variable.get()
        variable.set("of another request")
        await send(START)
        await send(part(seen.encode()))

    visitors = [Visitor(), Visitor()]
    with started(http(app)) as asgi:
        for visitor in visitors:
            asgi.begin(visitor.exchange)
            until(lambda visitor=visitor: is_over(visitor), "the answer")
    assert [visitor.body for visitor in visitors] == [b"clean", b"clean"]


# How answers go out


def test_response_parts_are_forwarded_without_buffering() -> None:
    visitor = Visitor()

    async def app(scope: Message, receive: Receive, send: Send) -> None:
        await send(START)
        assert not visitor.status
        await send(part(b"", more=True))
        assert visitor.status == 200
        await send(part(b"one", more=True))
        assert visitor.parts == [b"one"]
        await send(part(b"two"))
        await send(part(b"ignored"))

    visit(app, visitor)
    assert visitor.body == b"onetwo"
    assert visitor.headers == {"content-type": "text/plain"}


def test_an_app_waits_for_a_slow_visitor() -> None:
    sent = []

    async def app(scope: Message, receive: Receive, send: Send) -> None:
        await send(START)
        for number in range(20):
            sent.append(number)
            await send(part(b"x" * (ROOM_BYTES // 4), more=number < 19))

    visitor = Visitor(is_slow=True)
    with started(http(app)) as asgi:
        asgi.begin(visitor.exchange)
        until(lambda: len(sent) == 4 and not visitor.exchange.has_room(), "there is no more room")
        until(lambda: visitor.take() or visitor.exchange.ended, "all is taken")
    visitor.take()
    assert len(visitor.body) == 5 * ROOM_BYTES


def test_a_large_body_goes_out_in_parts_with_its_length() -> None:
    body = bytes(range(256)) * 8192

    async def app(scope: Message, receive: Receive, send: Send) -> None:
        await send(START)
        await send(part(memoryview(body)))  # type: ignore[arg-type]

    visitor = visit(app)
    assert visitor.body == body
    assert max(map(len, visitor.parts)) <= PART_BYTES
    assert visitor.headers["content-length"] == str(len(body))


def test_hop_by_hop_headers_are_removed_from_the_response() -> None:
    async def app(scope: Message, receive: Receive, send: Send) -> None:
        headers = [(b"connection", b"keep-alive"), (b"transfer-encoding", b"chunked"), (b"x-a", b"\xfc")]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send(part(b"event"))

    assert visit(app).headers == {"x-a": "ü"}


def test_endless_response_to_a_head_request_is_stopped(caplog: pytest.LogCaptureFixture) -> None:
    ended = threading.Event()

    async def app(scope: Message, receive: Receive, send: Send) -> None:
        await send(START)
        try:
            while True:
                await send(part(b"tick", more=True))
        finally:
            ended.set()

    visitor = Visitor(request("HEAD"))
    with started(http(app)) as asgi:
        asgi.begin(visitor.exchange)
        assert ended.wait(60)
    assert visitor.body == b""
    assert caplog.records == []


# What becomes of bad ones


def sending(*messages: Message) -> APP:
    async def app(scope: Message, receive: Receive, send: Send) -> None:
        for message in messages:
            await send(message)

    return app


def start(status: Any = 200, *headers: Any) -> Message:
    return {"type": "http.response.start", "status": status, "headers": headers}


BAD = {
    "nothing": (sending(), "returned without sending http.response.start"),
    "no body": (sending(START), "returned without sending a final http.response.body"),
    "no start": (sending(part(b"a")), "sent http.response.body before http.response.start"),
    "twice": (sending(START, START), "sent http.response.start twice"),
    "status": (sending(start("200 OK")), "must be an integer such as 200, got '200 OK'"),
    "str": (sending(start(200, ("x-a", "a"))), "must be a list of (name, value) pairs of bytes"),
    "line end": (sending(start(200, (b"x-a", b"a\nb"))), "the header x-a contains '\\n'"),
    "str body": (sending(START, part("a")), "of bytes, got str: encode it"),  # type: ignore[arg-type]
    "short": (sending(start(200, (b"content-length", b"9")), part(b"a")), "is 9, but the body has 1 bytes"),
    "socket": (sending({"type": "websocket.accept"}), "sent the unsupported message type websocket.accept"),
}


@pytest.mark.parametrize("case", BAD)
def test_invalid_response_returns_502_and_logs_the_reason(
    case: str, caplog: pytest.LogCaptureFixture
) -> None:
    app, text = BAD[case]
    visitor = visit(app)
    assert visitor.status == 502
    assert b"sent an invalid response" in visitor.body
    [record] = caplog.records
    assert record.levelno == logging.ERROR
    assert record.getMessage().startswith("app shop: GET /shop/: ")
    assert text in record.getMessage()


@pytest.mark.parametrize("error", [ValueError("secret"), SystemExit(3), KeyboardInterrupt()])
def test_an_app_that_raises_is_500_with_its_traceback_in_the_log(
    error: BaseException, caplog: pytest.LogCaptureFixture
) -> None:
    async def app(scope: Message, receive: Receive, send: Send) -> None:
        raise error

    visitor = visit(app)
    assert visitor.status == 500
    assert b"secret" not in visitor.body
    assert type(error).__name__ in caplog.text


@pytest.mark.parametrize("last", [None, part(b"", more=True), part(b"")])
def test_response_shorter_than_its_content_length_is_aborted(
    last: Message | None, caplog: pytest.LogCaptureFixture
) -> None:
    visitor = visit(
        sending(start(200, (b"content-length", b"9")), part(b"one", more=True), *([last] if last else []))
    )
    assert visitor.parts == [b"one"]
    assert visitor.exchange.broken
    assert "aborting the response" in caplog.text


def test_response_is_truncated_at_its_content_length(caplog: pytest.LogCaptureFixture) -> None:
    for first in (b"one", b"onetwo"):
        caplog.clear()
        messages = (start(200, (b"content-length", b"3")), part(first, more=True), part(b"two", more=True))
        assert visit(sending(*messages, part(b""))).body == b"one"
        assert [record.getMessage() for record in caplog.records] == [
            "app shop: GET /shop/: the body exceeds its Content-Length of 3 and was truncated"
        ]


def test_disconnect_stops_a_stream_but_not_work_after_the_response(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.DEBUG, "dws.app")
    done = []

    async def app(scope: Message, receive: Receive, send: Send) -> None:
        await send(START)
        if scope["path"] == "/shop/stream":
            try:
                while True:
                    await send(part(b"x" * ROOM_BYTES, more=True))
            finally:
                done.append("stream")
        while (await receive())["type"] != "http.disconnect":
            pass
        await send(part(b"all"))
        done.append("after")

    with started(http(app)) as asgi:
        for path in ("/stream", "/whole"):
            visitor = Visitor(request(path=path), is_slow=True)
            asgi.begin(visitor.exchange)
            until(
                lambda visitor=visitor, path=path: visitor.exchange.has_parts or path == "/whole",
                "a beginning",
            )
            visitor.exchange.leave()
        until(lambda: len(done) == 2, "both")
    assert sorted(done) == ["after", "stream"]
    records = [record for record in caplog.records if "lifespan" not in record.getMessage()]
    assert {(record.levelno, record.getMessage()) for record in records} == {
        (logging.DEBUG, "app shop: GET /shop/stream: the client disconnected before the response ended"),
        (logging.DEBUG, "app shop: GET /shop/whole: the client disconnected before the response ended"),
    }


def test_an_app_that_polls_for_a_disconnect_takes_no_more_memory() -> None:
    waits = []

    async def app(scope: Message, receive: Any, send: Send) -> None:
        await receive()
        for _ in range(20):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await receive()
        waits.append(len(receive.__self__._progress._waiters))
        await send(START)
        await send(part(b""))

    visit(app)
    assert waits[0] <= 1
