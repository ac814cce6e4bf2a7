"""Replication benchmark: the snapshot pattern compared with the same updates over plain DEALER/ROUTER.

In both cases each batch is acknowledged before the next is sent. The baseline does not check update numbers.
The updates of `patterns.easy` are then compared with those of Redis.
"""

import asyncio
import os
import struct
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import zmq

from patterns import easy
from patterns.bench.measure import Caller, awaited, beside, cpu_beside, has_redis, peer_module, start_redis
from patterns.demos.processes import Child, Parent, play
from patterns.snapshot import APPLY, Feed, Follower

NUMBER: Final = struct.Struct(">Q")
UPDATE: Final = struct.Struct(">Q32s")
UPDATES: Final = 100_000
BATCH: Final = 100
TIMEOUT_S: Final = 10.0
VALUE: Final = bytes(32)
#: An update's size → the number of updates in a batch. An empty update ends the batch.
BATCHES: Final = {100: 100, 256 << 10: 20}


def bare_follower(child: Child, endpoint: str) -> None:
    """Run the benchmark's baseline replica: store each batch of updates unchecked, and acknowledge it."""
    socket = child.bound(zmq.ROUTER, endpoint)
    table: dict[int, bytes] = {}

    def drain(_limit: int) -> None:
        peer, body = socket.recv_multipart()
        number = 0
        for number, value in UPDATE.iter_unpack(body):
            table[number % 1000] = value
        socket.send_multipart([peer, NUMBER.pack(number)])

    child.serve(socket, drain)


def follower(child: Child, endpoint: str) -> None:
    following = Follower(behind_s=1)
    table: dict[int, bytes] = {}

    def answer(body: memoryview) -> bytes:
        for number, value in UPDATE.iter_unpack(body):
            if number == 0:
                following.begin()
                following.compare(0, [])
            elif following.update(number) == APPLY:
                table[number % 1000] = value
        return NUMBER.pack(following.applied)

    child.reply_with(endpoint, answer)


def batch(first: int) -> bytes:
    return b"".join(UPDATE.pack(number, VALUE) for number in range(first, first + BATCH))


def bare(parent: Parent) -> float:
    """Return the updates per second over plain sockets."""
    socket = parent.connected(zmq.DEALER, parent.endpoint("bare"))
    socket.setsockopt(zmq.RCVTIMEO, int(TIMEOUT_S * 1000))
    socket.send(UPDATE.pack(0, VALUE))
    socket.recv()
    began = time.perf_counter()
    for first in range(1, UPDATES, BATCH):
        socket.send(batch(first))
        socket.recv()
    elapsed_s = time.perf_counter() - began
    socket.close(0)
    return UPDATES / elapsed_s


class Publisher(Caller[None]):
    def __init__(self, parent: Parent) -> None:
        super().__init__(parent, "follower")
        self._feed = Feed(pause_s=1)

    def run(self) -> float:
        """Replicate updates to the follower process, which checks their order. Return updates per second."""
        self._calls.call(self._endpoint, UPDATE.pack(0, VALUE), None, time.monotonic() + TIMEOUT_S)
        while self._feed.applied is None:
            self._loop.run_once()
        began = time.perf_counter()
        self._round(time.monotonic())
        while self._feed.applied < UPDATES:
            self._loop.run_once()
        elapsed_s = time.perf_counter() - began
        self._calls.close()
        return UPDATES / elapsed_s

    def _round(self, now: float) -> None:
        super()._round(now)
        if self._feed.applied == self._feed.number < UPDATES:
            self._feed.number += BATCH
        after = self._feed.poll(now)
        if after is not None:
            self._calls.call(self._endpoint, batch(after + 1), None, now + TIMEOUT_S)

    def _drain(self, socket: "zmq.Socket[bytes]", limit: int) -> None:
        received = self._calls.receive(socket)
        if received is not None:
            [applied] = NUMBER.unpack(received[1])
            if self._feed.applied is None:
                self._feed.follow(applied)
            else:
                self._feed.answered(applied, time.monotonic())


def subscribe(child: Child, done: str, interface: str, endpoint: str, *position_file: str) -> None:
    reports = child.connected(zmq.PUSH, done)

    async def follow() -> None:
        make = easy.AsyncSubscriber if interface == "asyncio" else easy.Subscriber
        subscriber = make(endpoint, *position_file)
        while True:
            if not (await awaited(subscriber.get())).value:
                reports.send(b"")

    asyncio.run(follow())


def subscribe_to_redis(child: Child, done: str, port: str, *position_file: str) -> None:
    reports, client = child.connected(zmq.PUSH, done), peer_module("redis").Redis("127.0.0.1", int(port))
    if position_file:
        client.xgroup_create("t", "group", "0", mkstream=True)
        reports.send(b"")
        while True:
            for _, entries in client.xreadgroup("group", "reader", {"t": ">"}, count=100, block=1000):
                client.xack("t", "group", *(number for number, _ in entries))
                if not entries[-1][1][b"value"]:
                    reports.send(b"")
    (subscriber := client.pubsub()).subscribe("t")
    for message in subscriber.listen():
        if message["type"] == "subscribe" or not message["data"]:
            reports.send(b"")


def compare_updates(interface: str, *, is_durable: bool) -> None:
    async def send(publish: Callable[[bytes], Any], values: list[bytes]) -> int:
        for value in [*values, b""]:
            await awaited(publish(value))
        await asyncio.to_thread(reports.recv)
        return len(values)

    def send_to_redis(value: bytes) -> object:
        return client.xadd("t", {"value": value}, maxlen=1000) if is_durable else client.publish("t", value)

    def batch_of(publish: Callable[[bytes], Any], size: int) -> Callable[[], int]:
        values = [os.urandom(size) for _ in range(BATCHES[size])]
        return lambda: runner.run(send(publish, values))

    with Parent(__name__, "publisher", quiet=True) as parent, asyncio.Runner() as runner:
        reports = parent.bound(zmq.PULL, done := parent.endpoint("done"))
        reports.setsockopt(zmq.RCVTIMEO, 60_000)
        port = start_redis(parent, parent.directory if is_durable else None)
        client = peer_module("redis").Redis("127.0.0.1", port)
        make = easy.AsyncPublisher if interface == "asyncio" else easy.Publisher
        publisher = make("tcp://127.0.0.1:*", f"{parent.directory}/updates" if is_durable else None)
        runner.run(publisher.__aenter__())
        position_file = [f"{parent.directory}/seen"] if is_durable else []
        parent.start("subscribe", "ours", done, interface, publisher.endpoint, *position_file)
        parent.start("subscribe_to_redis", "theirs", done, port, *position_file)
        runner.run(asyncio.to_thread(reports.recv))  # Redis delivers only to a subscriber that is there
        for size in BATCHES:
            peer, pattern = batch_of(send_to_redis, size), batch_of(partial(publisher.publish, "t"), size)
            title = f"{interface}, {'durable' if is_durable else 'in memory'}, {size:,} bytes"
            cpu_beside(title, parent, peer, pattern, at_most=1.3)
        parent.kill("ours")
        runner.run(awaited(publisher.close(0)))


def run() -> None:
    print(f"snapshot: replicating {UPDATE.size}-byte updates in batches of {BATCH}, one batch at a time")
    with Parent(__name__, "publisher", quiet=True) as parent:
        parent.start("bare_follower", "bare", parent.endpoint("bare"))
        parent.start("follower", "follower", parent.endpoint("follower"))
        beside("updates", lambda: bare(parent), lambda: Publisher(parent).run(), "updates/s")
    print("snapshot: updates of patterns.easy against Redis, with streams for durable ones")
    if has_redis():
        for interface in ("blocking", "asyncio"):
            compare_updates(interface, is_durable=False)
            compare_updates(interface, is_durable=True)


if __name__ == "__main__":
    play({"bare_follower": bare_follower, "follower": follower, "subscribe": subscribe,
          "subscribe_to_redis": subscribe_to_redis})  # fmt: skip
