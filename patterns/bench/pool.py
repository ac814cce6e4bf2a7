"""Worker pool benchmark: least-loaded routing against round robin, with 4 workers and 100 open requests."""

import time
from collections.abc import Callable
from typing import Final

import zmq

from patterns.bench.measure import beside
from patterns.demos.processes import Child, Parent, play, received
from patterns.pool import Pool, Send

WORKERS: Final = 4
ROOM: Final = 25
UNDER_WAY: Final = WORKERS * ROOM
REQUESTS: Final = 5_000
DEADLINE_S: Final = 60.0
TIMEOUT_MS: Final = 10_000
KEY_BYTES: Final = 8


def worker(child: Child, endpoint: str) -> None:
    """Echo each request back to its sender."""
    socket = child.bound(zmq.ROUTER, endpoint)

    def answer(limit: int) -> None:
        for message in received(socket.recv_multipart, limit):
            socket.send_multipart(message)

    child.serve(socket, answer)


class Gateway:
    """The worker pool benchmark's client. It starts the workers and holds one DEALER socket for each."""

    def __init__(self, parent: Parent) -> None:
        self.sockets: list[zmq.Socket[bytes]] = []
        self._poller = zmq.Poller()
        for number in range(WORKERS):
            name = f"worker-{number}"
            parent.start("worker", name, parent.endpoint(name))
            socket = parent.connected(zmq.DEALER, parent.endpoint(name))
            self.sockets.append(socket)
            self._poller.register(socket, zmq.POLLIN)

    def take(self, on_answer: Callable[[int, bytes], None]) -> None:
        """Wait until a worker replies, then call `on_answer(worker index, reply)` for each waiting reply."""
        ready = self._poller.poll(TIMEOUT_MS)
        if not ready:
            raise TimeoutError(f"no worker replied within {TIMEOUT_MS} ms")
        for number, socket in enumerate(self.sockets):
            while socket.poll(0):
                on_answer(number, socket.recv())


def dealt(gateway: Gateway) -> float:
    """Return the requests per second with plain round robin."""
    sent = answered = 0

    def send() -> None:
        nonlocal sent
        if sent < REQUESTS:
            gateway.sockets[sent % WORKERS].send(sent.to_bytes(KEY_BYTES, "big"))
            sent += 1

    def on_answer(_worker: int, _key: bytes) -> None:
        nonlocal answered
        answered += 1
        send()

    began = time.perf_counter()
    for _ in range(UNDER_WAY):
        send()
    while answered < REQUESTS:
        gateway.take(on_answer)
    return REQUESTS / (time.perf_counter() - began)


def pooled(gateway: Gateway) -> float:
    """Return the requests per second when each request is routed to the least loaded worker."""
    pool: Pool[bytes, int] = Pool(lost_after_s=TIMEOUT_MS / 1000, probe_after_s=TIMEOUT_MS / 1000)
    for number in range(WORKERS):
        pool.add(number, ROOM, time.monotonic())
    sent = 0

    def submit(now: float) -> None:
        nonlocal sent
        if sent < REQUESTS:
            for effect in pool.submit(sent.to_bytes(KEY_BYTES, "big"), now + DEADLINE_S, now):
                assert isinstance(effect, Send)
                gateway.sockets[effect.worker].send(effect.request)
            sent += 1

    def on_answer(number: int, key: bytes) -> None:
        now = time.monotonic()
        pool.heard(number, now)
        pool.began(key)
        pool.ended(key, now)
        submit(now)

    began = time.perf_counter()
    for _ in range(UNDER_WAY):
        submit(time.monotonic())
    while len(pool):
        gateway.take(on_answer)
    return REQUESTS / (time.perf_counter() - began)


def run() -> None:
    print(f"pool: {KEY_BYTES} bytes, {WORKERS} workers, {UNDER_WAY} requests in flight")
    with Parent(__name__, "gateway", quiet=True) as parent:
        gateway = Gateway(parent)
        beside("requests", lambda: dealt(gateway), lambda: pooled(gateway), "requests/s")


if __name__ == "__main__":
    play({"worker": worker})
