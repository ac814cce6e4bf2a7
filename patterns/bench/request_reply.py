"""Request/reply benchmark: this library's client and server against a plain ROUTER/DEALER echo server.

The baseline sends and receives the same frames with minimal pyzmq calls, without an event loop or deadlines.
The calls of `patterns.easy` are then compared with those of grpcio.
"""

import asyncio
import os
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

import zmq

from patterns import easy
from patterns.bench.measure import Caller, awaited, beside, cpu_beside, free_port, peer_module
from patterns.demos.processes import Child, Parent, play
from patterns.request_reply import Requester

BODY: Final = bytes(100)
TIMEOUT_S: Final = 10.0
#: Requests in flight → number of requests to measure.
WINDOWS: Final = {1: 1_500, 16: 8_000, 100: 10_000}
MUST_REACH: Final = 0.6
#: A call's size → the number of calls in a batch, and the limit on its CPU time relative to grpcio's.
CALLS: Final = {100: (200, 0.7), 1 << 20: (20, 1.2)}


def bare_server(child: Child, endpoint: str) -> None:
    socket = child.bound(zmq.ROUTER, endpoint)
    receive, send = socket.recv_multipart, socket.send_multipart
    socket.setsockopt(zmq.RCVTIMEO, int(3 * TIMEOUT_S * 1000))
    while True:
        send(receive())


def pattern_server(child: Child, endpoint: str) -> None:
    child.reply_with(endpoint, bytes)


def bare_client(parent: Parent, window: int, count: int) -> float:
    """Return the requests per second over plain sockets."""
    socket = parent.connected(zmq.DEALER, parent.endpoint("bare"))
    socket.setsockopt(zmq.RCVTIMEO, int(TIMEOUT_S * 1000))
    frame = Requester[None](1).request(BODY, None, 0.0)[1]
    socket.send(frame)
    socket.recv()
    began = time.perf_counter()
    for _ in range(window):
        socket.send(frame)
    for _ in range(count - window):
        socket.recv()
        socket.send(frame)
    for _ in range(window):
        socket.recv()
    elapsed_s = time.perf_counter() - began
    socket.close(0)
    return count / elapsed_s


class Client(Caller[None]):
    """A client that keeps `window` requests in flight until `count` have been answered."""

    replied = _sent = _count = 0

    def run(self, window: int, count: int) -> None:
        self._count = self._sent + count
        for _ in range(window):
            self._ask()
        while self.replied < self._count:
            self._loop.run_once()

    def _ask(self) -> None:
        self._sent += 1
        self._calls.call(self._endpoint, BODY, None, time.monotonic() + TIMEOUT_S)

    def _drain(self, socket: "zmq.Socket[bytes]", limit: int) -> None:
        # Read no more replies than are pending, because a failed receive costs more than a poll.
        for _ in range(max(1, min(limit, len(self._requester)))):
            if self._calls.receive(socket) is None:
                return
            self.replied += 1
            if self._sent < self._count:
                self._ask()


def pattern_client(parent: Parent, window: int, count: int) -> float:
    """Return the requests per second between this library's request/reply client and server."""
    client = Client(parent, "pattern")
    client.run(window=1, count=1)
    began = time.perf_counter()
    client.run(window, count)
    elapsed_s = time.perf_counter() - began
    client.close()
    return count / elapsed_s


def echo(data: bytes, _context: object = None) -> bytes:
    return data


async def echo_async(data: bytes, _context: object) -> bytes:
    return data


async def serve_calls(interface: str, easy_address: str, grpc_address: str) -> None:
    grpc, is_async = peer_module("grpc"), interface == "asyncio"
    service = (easy.AsyncService if is_async else easy.Service)(f"tcp://{easy_address}")
    service.method(echo)
    server = grpc.aio.server() if is_async else grpc.server(ThreadPoolExecutor(1))
    handler = grpc.unary_unary_rpc_method_handler(echo_async if is_async else echo)
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("bench", {"echo": handler})])
    server.add_insecure_port(grpc_address)
    await awaited(server.start())
    async with service:
        await asyncio.to_thread(sys.stdin.read)


def compare_calls(grpc: Any, interface: str) -> None:
    ours, theirs = (f"127.0.0.1:{free_port()}" for _ in range(2))

    async def echoes(call: Callable[[bytes], Any], data: bytes, count: int) -> int:
        return sum([await awaited(call(data)) == data for _ in range(count)])

    def batch(call: Callable[[bytes], Any], size: int, count: int) -> Callable[[], int]:
        data = os.urandom(size)
        return lambda: runner.run(echoes(call, data, count))

    with Parent(__name__, "client", quiet=True) as parent, asyncio.Runner() as runner:
        parent.start("serve_calls", "servers", interface, ours, theirs)
        client = (easy.AsyncClient if interface == "asyncio" else easy.Client)(f"tcp://{ours}")
        runner.run(awaited(client.call("echo", b"")))
        channel = (grpc.aio if interface == "asyncio" else grpc).insecure_channel(theirs)
        calls = channel.unary_unary("/bench/echo"), partial(client.call, "echo")
        for size, (count, at_most) in CALLS.items():
            peer, pattern = (batch(call, size, count) for call in calls)
            cpu_beside(f"{interface}, {size:,} bytes", parent, peer, pattern, at_most=at_most)
        for each in (client, channel):
            runner.run(awaited(each.close()))


def run() -> None:
    print("request_reply: round trips with 128-byte frames, by number of requests in flight")
    with Parent(__name__, "client", quiet=True) as parent:
        parent.start("bare_server", "bare", parent.endpoint("bare"))
        parent.start("pattern_server", "pattern", parent.endpoint("pattern"))
        for window, count in WINDOWS.items():
            beside(
                f"{window:3} in flight",
                partial(bare_client, parent, window, count),
                partial(pattern_client, parent, window, count),
                "requests/s",
                at_least=MUST_REACH,
            )
    print("request_reply: calls of patterns.easy against grpcio")
    if grpc := peer_module("grpc"):
        for interface in ("blocking", "asyncio"):
            compare_calls(grpc, interface)


if __name__ == "__main__":
    play({"bare_server": bare_server, "pattern_server": pattern_server,
          "serve_calls": lambda _child, *arguments: asyncio.run(serve_calls(*arguments))})  # fmt: skip
