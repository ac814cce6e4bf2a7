"""An HTTP process's requests to apps, with processes that this test plays."""

import asyncio
from collections.abc import Awaitable, Callable
from time import monotonic
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from dws.errors import Unreachable
from dws.protocol.limits import MIB
from dws.protocol.messages import (
    AppBody,
    AppGo,
    AppHead,
    AppHeld,
    AppLeave,
    AppNext,
    AppRef,
    AppRefused,
    AppRequest,
    Apps,
    AppsAre,
    AppTalk,
    AppTold,
    encode,
)
from dws.routing.table import Backend
from dws.web.proxy.memory import STREAM_BYTES, AppMemory
from dws.web.proxy.translate import AppRoute
from dws.web.server.budget import Claim
from dws.web.server.exchange import Stream
from dws.web.server.request_fields import NO_FIELDS
from dws.web.sites.apps.router import AppRouter
from patterns.pool import LOST

ONE, TWO = "tcp://192.0.2.1:7000", "tcp://192.0.2.2:7000"


def head(call: int, data: bytes = b"", more: bool = False) -> AppHead:
    return AppHead(call, 200, [("Content-Type", "text/plain")], data, more)


class Calls:
    """Instead of sockets: the test plays the processes. What is said to one waits in `items`, with whom it
    was said to. One that is `hung` says nothing; another one says at least that it is there."""

    patience_s = 2.0

    def __init__(self) -> None:
        self.items: list[tuple[str, Any]] = []
        self.hung: set[str] = set()
        self.table = AppsAre(1, [])
        self._talks: dict[str, list[Any]] = {ONE: [], TWO: []}

    def call(self, endpoint: str, message: Any, timeout_s: float, answered: Callable[[Any], None]) -> None:
        assert isinstance(message, Apps)
        answered(self.table)

    def send(self, endpoint: str, talk: Any, timeout_s: float, replied: Any, data: Any = None) -> None:
        assert isinstance(talk, AppTalk)
        self._talks[endpoint].append(replied)
        self.items += [(endpoint, item) for item in talk.items]

    def drop(self, endpoint: str) -> None: ...

    async def say(self, endpoint: str, *items: Any) -> None:
        while not self._talks[endpoint]:
            await asyncio.sleep(0.001)
        self._say(endpoint, *items)

    def _say(self, endpoint: str, *items: Any) -> None:
        self._talks[endpoint].pop(0)(memoryview(encode(AppTold(list(items), 0))), None)

    async def until(self, count: int = 1) -> list[tuple[str, Any]]:
        """So many items, once they were said; those who are not hung say meanwhile that they are there."""
        while len(self.items) < count:
            for endpoint, talks in self._talks.items():
                if talks and endpoint not in self.hung:
                    self._say(endpoint)
            await asyncio.sleep(0.001)
        items, self.items = self.items, []
        return items


class Visitor:
    """The server's side of a request."""

    scheme, client, query_string, path, raw_path = "http", "192.0.2.7:5001", "", "/shop/", "/shop/"
    known, has_empty_query, status, reason = NO_FIELDS, False, 0, ""
    hides_authorization, user = False, ""

    def __init__(self, method: str = "GET", body: bytes = b"") -> None:
        self.method = method
        self.headers = {"host": "example.org", "content-length": str(len(body))}
        self.answers: list[tuple[int, bytes | str]] = []
        self.stream = Mock(Stream, __enter__=Stream.__enter__, __exit__=Stream.__exit__)
        self.connection, self.log_failure = Mock(writer=AsyncMock()), Mock()
        self.is_received = self.is_readable = True
        self._parts = [body] if body else []

    def response_bytes(self, status: int, headers: Any, body: bytes) -> None:
        self.answers.append((status, body))

    response_str = response_bytes

    def response_stream(self, status: int, headers: Any) -> Any:
        self.answers.append((status, "a stream"))
        return self.stream

    def __aiter__(self) -> "Visitor":
        return self

    async def __anext__(self) -> bytes:
        if not self._parts:
            raise StopAsyncIteration
        return self._parts.pop(0)


def play(test: Callable[[AppRouter, Calls], Awaitable[None]], *endpoints: str, room: int = 8) -> None:
    async def main() -> None:
        calls: Any = Calls()
        front = AppRouter(
            asyncio.get_running_loop(), calls, "tcp://192.0.2.9:5600", frozenset(), memory=AppMemory(16 * MIB)
        )
        refs = [AppRef("/shop/", "shop:app", "shop", endpoint, room, False) for endpoint in endpoints]
        calls.table = AppsAre(1, refs)
        front.tick(0.0)
        async with asyncio.timeout(60.0):
            await test(front, calls)
        front.close()

    asyncio.run(main())


def ask(front: AppRouter, method: str = "GET", body: bytes = b"", **headers: str) -> Visitor:
    visitor = Visitor(method, body)
    visitor.headers |= headers
    front.serve(visitor, AppRoute(Backend("/shop/"), "/shop", "/cart"))
    return visitor


def test_router_lists_its_apps_and_counts_their_changes() -> None:
    async def test(front: AppRouter, calls: Calls) -> None:
        calls.table = AppsAre(2, [AppRef(prefix, "a:a", "a", ONE, 8, False) for prefix in ("/", "/shop/")])
        front.tick(monotonic())
        generation = front.generation
        assert set(front.backends) == {Backend(it, has_run=True) for it in ("/", "/shop/")}
        front.tick(monotonic())
        assert front.generation == generation > 0

    play(test)


def test_reserved_prefix_without_an_app_returns_503_until_released() -> None:
    async def test(front: AppRouter, calls: Calls) -> None:
        calls.table = AppsAre(2, [], reserved=["/shop/"])
        front.tick(monotonic())
        front.tick(monotonic() + 86_400)
        visitor = ask(front)
        assert front.backends == (Backend("/shop/", is_dormant=True),)
        calls.table = AppsAre(2, None, reserved=[])
        front.tick(monotonic())
        front.tick(monotonic())
        assert not front.backends
        assert [status for status, _ in visitor.answers] == [503]
        assert visitor.reason == "the app is not running"

    play(test)


@pytest.mark.parametrize(
    ("reserved", "requested"), [([], [{"/shop/"}]), (["/shop/"], [set()]), (None, [])], ids=str
)
def test_running_apps_get_their_prefixes_reserved(reserved: Any, requested: list[set[str]]) -> None:
    calls: Any = Calls()
    refs = [AppRef(at, "a:a", "a", ONE, 8, at == "/drained/") for at in ("/", "/shop/", "/drained/")]
    calls.table, seen = AppsAre(1, refs, reserved=reserved), []
    AppRouter(Mock(), calls, "tcp://192.0.2.9:5600", frozenset(), seen.append).tick(0.0)
    assert seen == requested


@pytest.mark.parametrize(("answer", "are_known"), [(Unreachable("silent"), False), (AppsAre(1, []), True)])
def test_a_silent_balancer_leaves_the_apps_unknown(answer: Any, are_known: bool) -> None:
    calls: Any = Calls()
    calls.table = answer
    front = AppRouter(Mock(), calls, "tcp://192.0.2.9:5600", frozenset())
    front.tick(0.0)
    assert front.are_known == are_known


def test_requests_are_spread_over_processes_and_answered_in_batches() -> None:
    async def test(front: AppRouter, calls: Calls) -> None:
        visitors = [ask(front) for _ in range(4)]
        said = await calls.until(4)
        assert sorted(endpoint for endpoint, _ in said) == [ONE, ONE, TWO, TWO]
        for _, request in said:
            assert (request.root, request.path, request.hold) == ("/shop", "/cart", False)
        for endpoint in (TWO, ONE):
            own = [request.call for to, request in said if to == endpoint]
            await calls.say(endpoint, *(head(call, b"%d" % call) for call in own))
        calls_made = sorted(request.call for _, request in said)
        answers = sorted(visitor.answers for visitor in visitors)
        assert answers == [[(200, b"%d" % call)] for call in calls_made]

    play(test, ONE, TWO)


def test_refused_request_is_retried_on_another_process() -> None:
    async def test(front: AppRouter, calls: Calls) -> None:
        visitor = ask(front, "POST", b"a=1")
        [(first, request)] = await calls.until()
        assert request.hold and request.data == b"a=1"
        await calls.say(first, AppRefused(request.call))
        [(second, request)] = await calls.until()
        assert {first, second} == {ONE, TWO}
        await calls.say(second, AppHeld(request.call))
        [(_, go)] = await calls.until()
        assert isinstance(go, AppGo)
        await calls.say(second, head(go.call, b"done"))
        assert visitor.answers == [(200, b"done")]

    play(test, ONE, TWO)


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_retryable_request_fails_over_from_a_hung_process(method: str) -> None:
    async def test(front: AppRouter, calls: Calls) -> None:
        visitor = ask(front, method)
        [(hung, request)] = await calls.until()
        assert isinstance(request, AppRequest) and request.hold == (method == "POST")
        old = request.call
        calls.hung.add(hung)
        [(other, request)] = await calls.until()
        assert {hung, other} == {ONE, TWO}
        if method == "POST":
            await calls.say(other, AppHeld(request.call))
            await calls.until()
        await calls.say(other, head(request.call, b"of the other"))
        # It wakes, and answers: too late.
        await calls.say(hung, head(old, b"late", more=True))
        assert visitor.answers == [(200, b"of the other")]
        assert await calls.until() == [(hung, AppLeave(old))]

    play(test, ONE, TWO)


def test_started_post_returns_502_without_a_retry_if_the_process_hangs() -> None:
    async def test(front: AppRouter, calls: Calls) -> None:
        visitor = ask(front, "POST", b"a=1")
        [(process, request)] = await calls.until()
        await calls.say(process, AppHeld(request.call))
        await calls.until()
        calls.hung.add(process)
        while not visitor.answers:
            await asyncio.sleep(0.001)
        assert visitor.answers[0][0] == 502 and "process was lost" in visitor.reason
        assert not calls.items

    play(test, ONE, TWO)


def test_requests_are_queued_while_the_process_is_at_capacity() -> None:
    async def test(front: AppRouter, calls: Calls) -> None:
        visitors = [ask(front) for _ in range(3)]
        for _ in visitors:
            [(process, request)] = await calls.until()
            await calls.say(process, head(request.call, b"x"))
        assert all(visitor.answers == [(200, b"x")] for visitor in visitors)

    play(test, ONE, room=1)


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_requeued_request_ignores_a_late_reply_to_its_first_attempt(method: str) -> None:
    async def test(front: AppRouter, calls: Calls) -> None:
        visitor = ask(front, method)
        [(process, request)] = await calls.until()
        old = request.call
        calls.hung.add(process)
        app = front._apps["/shop/"]
        while app.dispatcher.states(app.processes[process]) != {LOST}:
            await asyncio.sleep(0.001)
        # There is no other: the request waits, and is sent anew as soon as this one is heard.
        calls.hung.clear()
        await calls.say(process, AppHeld(old) if method == "POST" else head(old, b"a", more=True))
        said: list[Any] = []
        while not any(isinstance(item, AppRequest) for item in said):
            said += [item for _, item in await calls.until()]
        assert AppGo(old) not in said
        assert not visitor.answers

    play(test, ONE)


def test_early_response_stops_the_upload_of_the_request_body() -> None:
    async def test(front: AppRouter, calls: Calls) -> None:
        body = bytes(3 * MIB)
        visitor = ask(front, "POST", body)
        visitor._parts = [body[:MIB]] * 3
        [(process, request)] = await calls.until()
        await calls.say(process, AppHeld(request.call))
        assert [type(item) for _, item in await calls.until(2)] == [AppGo, AppBody]
        # The answer was on its way when the body came.
        await calls.say(process, head(request.call, b"too large"))
        assert visitor.answers == [(200, b"too large")]
        for _ in range(100):
            await asyncio.sleep(0.001)
        assert not front._tasks

    play(test, ONE)


def test_router_keeps_the_app_and_resends_after_an_unanswered_message() -> None:
    async def test(front: AppRouter, calls: Calls) -> None:
        ask(front)
        [(process, request)] = await calls.until()
        app = front._apps["/shop/"]
        old = request.call
        calls._talks[process].pop()(None, None)
        assert app.dispatcher.waiting == 1
        front.tick(monotonic())
        assert front._apps["/shop/"] is app
        [(_, again)] = await calls.until()
        assert isinstance(again, AppRequest) and again.call != old

    play(test, ONE)


def test_generation_changes_when_a_prefix_is_added_or_removed() -> None:
    calls: Any = Calls()
    router = AppRouter(Mock(), calls, "tcp://192.0.2.9:5600", frozenset())

    def reserve(*prefixes: str) -> int:
        calls.table = AppsAre(1, [], reserved=list(prefixes))
        router.tick(0.0)  # learns the prefixes
        router.tick(0.0)  # removes released ones
        return router.generation

    first = reserve("/shop/")
    assert first > 0 and reserve("/shop/") == first
    assert [it.prefix for it in router.backends] == ["/shop/"]
    second = reserve("/shop/", "/shop/admin/")
    assert second > first
    assert {it.prefix for it in router.backends} == {"/shop/", "/shop/admin/"}
    assert reserve("/shop/admin/") > second
    assert [it.prefix for it in router.backends] == ["/shop/admin/"]


async def open_event_stream(front: AppRouter, calls: Calls, method: str = "GET") -> tuple[Visitor, type]:
    """Return the visitor of a new event stream, and the kind of the router's next item about it."""
    visitor = ask(front, method)
    [(_, request)] = await calls.until()
    if request.hold:
        await calls.say(ONE, AppHeld(request.call))
        await calls.until()
    await calls.say(ONE, AppHead(request.call, 200, [("Content-Type", "text/event-stream")], b"", True))
    [(_, item)] = await calls.until()
    return visitor, type(item)


def test_full_stream_budget_refuses_only_requests_that_have_not_run() -> None:
    async def test(front: AppRouter, calls: Calls) -> None:
        others = Claim(front._memory.streams, 0, "shop")
        while others.try_add(STREAM_BYTES):
            pass
        assert ask(front, accept="text/event-stream").answers[0][0] == 503
        for method, expected in (("GET", AppLeave), ("POST", AppNext)):
            visitor, item = await open_event_stream(front, calls, method)
            assert (visitor.answers, item) == ([(200, "a stream")], expected)
        assert Claim(front._memory.streams, 0, "blog").try_add(STREAM_BYTES)

    play(test, ONE)


def test_replaced_gateway_keeps_transfers_of_apps_running(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dws.web.sites.apps.router.SHUTDOWN_GRACE_S", 0.0)

    async def test(front: AppRouter, calls: Calls) -> None:
        visitor = ask(front, "GET")
        [(_, request)] = await calls.until()
        await calls.say(ONE, AppHead(request.call, 200, [], b"first", True))
        await calls.until()
        [download] = front._tasks
        front.ending()
        asyncio.get_running_loop().call_later(0.001, (grace_period := asyncio.Event()).set)
        await grace_period.wait()
        assert not (download.cancelling() or visitor.stream.abort.called)
        front.cancel_requests()
        assert download.cancelling()

    play(test, ONE)


@pytest.mark.parametrize("is_lost", [False, True])
def test_event_streams_end_with_the_gateway_or_process_and_free_their_memory(is_lost: bool) -> None:
    async def test(front: AppRouter, calls: Calls) -> None:
        visitors = [(await open_event_stream(front, calls))[0] for _ in range(3)]
        if is_lost:
            calls._talks[ONE].pop()(None, None)
        else:
            front.ending()
        await asyncio.wait(front._tasks)
        assert {(it.stream.abort.called, it.stream.end.called) for it in visitors} == {(is_lost, not is_lost)}
        assert Claim(front._memory.streams).try_add(12 * MIB) and Claim(front._memory.buffers).try_add(
            4 * MIB
        )

    play(test, ONE, room=1)
