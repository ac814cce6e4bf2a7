"""The bridge between request/reply sockets and an asyncio loop, against a ROUTER of the test's own."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing
from math import inf
from typing import Any

import pytest
import zmq

from dws.errors import NotFound, Unreachable
from dws.protocol.limits import FRAME_MAX_BYTES
from dws.protocol.messages import Error, Ping, Pong, encode
from dws.sdk.transport.asyncio_rpc import LoopCalls
from patterns.request_reply import Replier
from patterns.zeromq.sockets import make_socket

WITHIN_S = 30.0

Answer = Callable[[int], bytes | None]


class Answering:
    """A ROUTER in a thread; `answer` gets the request's count and returns a body, or None for silence."""

    def __init__(self) -> None:
        self.answer: Answer = lambda number: encode(Pong("it", number, 1))
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._router = make_socket(self._context, zmq.ROUTER, frame_max_bytes=FRAME_MAX_BYTES)
        port = self._router.bind_to_random_port("tcp://127.0.0.1")
        self.endpoint = f"tcp://127.0.0.1:{port}"
        self._ends = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        replier: Replier[bytes] = Replier()
        number = 0
        while not self._ends.is_set():
            if self._router.poll(20):
                peer, frame = self._router.recv_multipart()
                replier.receive(frame)
                number += 1
                body = self.answer(number)
                if body is not None:
                    self._router.send_multipart([peer, replier.reply(frame, body)])

    def close(self) -> None:
        self._ends.set()
        self._thread.join()
        self._router.close(0)
        self._context.term()


@pytest.fixture
def peer() -> Iterator[Answering]:
    answering = Answering()
    yield answering
    answering.close()


def run(use: Callable[[LoopCalls], Awaitable[Any]]) -> Any:
    async def main() -> Any:
        with closing(LoopCalls(asyncio.get_running_loop())) as calls:
            return await use(calls)

    return asyncio.run(main())


def test_each_request_returns_its_own_reply(peer: Answering) -> None:
    async def use(calls: LoopCalls) -> Any:
        return [await calls.ask(peer.endpoint, Ping(), WITHIN_S) for _ in range(3)]

    assert run(use) == [Pong("it", number, 1) for number in (1, 2, 3)]


def test_many_concurrent_requests_all_get_replies(peer: Answering) -> None:
    # More than one round of the loop takes off the socket.
    async def use(calls: LoopCalls) -> Any:
        return await asyncio.gather(*(calls.ask(peer.endpoint, Ping(), WITHIN_S) for _ in range(900)))

    assert sorted(pong.waiting for pong in run(use)) == list(range(1, 901))


def test_error_reply_raises_the_matching_exception(peer: Answering) -> None:
    peer.answer = lambda number: encode(Error("not-found", "no such page"))
    with pytest.raises(NotFound, match="no such page"):
        run(lambda calls: calls.ask(peer.endpoint, Ping(), WITHIN_S))


@pytest.mark.parametrize("body", [None, b"\xc1 no message"])
def test_missing_or_malformed_reply_raises_unreachable(peer: Answering, body: bytes | None) -> None:
    peer.answer = lambda number: body
    with pytest.raises(Unreachable):
        run(lambda calls: calls.ask(peer.endpoint, Ping(), 0.1))


def test_invalid_endpoint_raises_unreachable() -> None:
    with pytest.raises(Unreachable, match="nonsense"):
        run(lambda calls: calls.ask("nonsense", Ping(), WITHIN_S))


def test_requests_over_the_bound_are_refused(peer: Answering, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dws.sdk.transport.trace_hooks.PENDING_MAX", 2)
    peer.answer = lambda number: None

    async def main() -> None:
        calls = LoopCalls(asyncio.get_running_loop())
        waiting = [calls.ask(peer.endpoint, Ping(), 0.1) for _ in range(2)]
        with pytest.raises(Unreachable, match="too many"):
            calls.ask(peer.endpoint, Ping(), 0.1)
        for each in waiting:
            with pytest.raises(Unreachable, match="no answer"):
                await each
        calls.close()

    asyncio.run(main())


def test_reply_to_a_cancelled_request_is_ignored(peer: Answering) -> None:
    async def use(calls: LoopCalls) -> Any:
        given_up = calls.ask(peer.endpoint, Ping(), WITHIN_S)
        given_up.cancel()
        return await calls.ask(peer.endpoint, Ping(), WITHIN_S)

    assert run(use).waiting == 2


@pytest.mark.parametrize("is_answered", [True, False])
def test_exception_in_a_callback_does_not_block_other_callbacks(is_answered: bool) -> None:
    def fail(*_: object) -> None:
        raise KeyError

    async def main(router: "zmq.Socket[bytes]") -> None:
        loop, raised, replier = asyncio.get_running_loop(), asyncio.Queue[Exception](), Replier[bytes]()
        loop.set_exception_handler(lambda _, told: raised.put_nowait(told["exception"]))
        with closing(LoopCalls(loop, router.context)) as calls:
            for _ in range(5):
                calls.send("inproc://peer", Ping(), inf if is_answered else 0, fail)
                sender, frame = router.recv_multipart()
                if is_answered:
                    router.send_multipart([sender, replier.reply(frame, b"")])
            for _ in range(5):
                assert type(await asyncio.wait_for(raised.get(), WITHIN_S)) is KeyError

    # By inproc all replies are there before the first is taken.
    with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
        router.bind("inproc://peer")
        asyncio.run(main(router))
