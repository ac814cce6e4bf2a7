"""Jobs benchmark: at-least-once job delivery compared with plain PUSH/PULL carrying the same frames.

Both keep 100 jobs in flight, because an unthrottled PUSH would only measure how fast a queue fills.
The durable jobs of `patterns.easy` are then compared with dramatiq's, on a Redis that syncs each write.
"""

import asyncio
import time
from functools import partial
from typing import Any, Final

import zmq

from patterns import easy
from patterns.bench.measure import awaited, beside, cpu_beside, free_port, has_redis, peer_module, start_redis
from patterns.demos.processes import Child, Parent, play, received
from patterns.jobs import HEADER_BYTES, Dispatcher, Gate

REALM: Final = b"bench of pattern"
WINDOW: Final = 100
JOBS: Final = 10_000
KEY_BYTES: Final = 8
TIMEOUT_MS: Final = 10_000
#: The size of a durable job's argument → the number of jobs in a batch.
BATCHES: Final = {100: 100, 256 << 10: 10}


def worker(child: Child, jobs: str, reports: str, gated: str) -> None:
    """Run a worker that acknowledges each job at once, optionally after filtering out duplicate frames."""
    incoming, outgoing = child.bound(zmq.PULL, jobs), child.connected(zmq.PUSH, reports)
    gate = Gate(REALM, 1)
    gate.welcome(REALM, 1)

    def work(limit: int) -> None:
        for frame in received(incoming.recv, limit):
            body = gate.accept(frame) if gated == "gated" else memoryview(frame)[HEADER_BYTES:]
            if body is not None:
                outgoing.send(body)

    child.serve(incoming, work)


class Sides:
    """The benchmark's sockets for one worker process: PUSH to send jobs, and PULL to receive reports."""

    def __init__(self, parent: Parent, name: str) -> None:
        jobs, reports = parent.endpoint(f"{name}-jobs"), parent.endpoint(f"{name}-reports")
        self.push, self.pull = parent.connected(zmq.PUSH, jobs), parent.bound(zmq.PULL, reports)
        self.pull.setsockopt(zmq.RCVTIMEO, TIMEOUT_MS)
        parent.start("worker", name, jobs, reports, name)
        self.dispatcher: Dispatcher[bytes] = Dispatcher(REALM, 1, WINDOW, JOBS, reissue_s=TIMEOUT_MS / 1000)
        self.dispatcher.worker(1)


def bare(sides: Sides) -> float:
    """Return the jobs per second over plain sockets."""
    frames = [bytes(HEADER_BYTES) + number.to_bytes(KEY_BYTES, "big") for number in range(JOBS)]
    began = time.perf_counter()
    for frame in frames[:WINDOW]:
        sides.push.send(frame)
    for frame in frames[WINDOW:]:
        sides.pull.recv()
        sides.push.send(frame)
    for _ in range(WINDOW):
        sides.pull.recv()
    return JOBS / (time.perf_counter() - began)


def dispatched(sides: Sides) -> float:
    """Return the jobs per second with at-least-once delivery, which tracks each job until it is done."""
    dispatcher = sides.dispatcher
    began = time.perf_counter()
    for number in range(JOBS):
        key = number.to_bytes(KEY_BYTES, "big")
        dispatcher.add(key, key)
    while len(dispatcher):
        for frame in dispatcher.poll(time.monotonic()):
            sides.push.send(frame)
        dispatcher.done(sides.pull.recv())
    return JOBS / (time.perf_counter() - began)


def size(text: str) -> int:
    return len(text)


def dramatiq_actor(port: int) -> Any:
    broker = peer_module("dramatiq.brokers.redis").RedisBroker(host="127.0.0.1", port=port)
    backend = peer_module("dramatiq.results.backends").RedisBackend(client=broker.client)
    broker.add_middleware(peer_module("dramatiq.results").Results(backend=backend))
    peer_module("dramatiq").set_broker(broker)
    return peer_module("dramatiq").actor(size, store_results=True)


def workers(_child: Child, interface: str, endpoint: str, port: str) -> None:
    peer_module("dramatiq").Worker(dramatiq_actor(int(port)).broker, worker_threads=4).start()
    ours = easy.AsyncWorker(endpoint, tasks=4) if interface == "asyncio" else easy.Worker(endpoint, threads=4)
    ours.task(size)
    asyncio.run(ours.run() if isinstance(ours, easy.AsyncWorker) else ours.run_async())


def compare_jobs(interface: str) -> None:
    endpoint = f"tcp://127.0.0.1:{free_port()}"
    producer = (easy.AsyncProducer if interface == "asyncio" else easy.Producer)(endpoint)

    def theirs(texts: list[str]) -> int:
        return len([job.get_result(block=True) for job in list(map(actor.send, texts))])

    async def ours(texts: list[str]) -> int:
        jobs = [await awaited(producer.submit(size, text)) for text in texts]
        return len([await awaited(job.result()) for job in jobs])

    with Parent(__name__, "producer", quiet=True) as parent, asyncio.Runner() as runner:
        actor = dramatiq_actor(port := start_redis(parent, parent.directory))
        parent.start("queue", "queue", endpoint, f"{parent.directory}/jobs.sqlite")
        parent.start("workers", "workers", interface, endpoint, port)
        for length, count in BATCHES.items():
            texts = ["x" * length] * count
            peer, pattern = partial(theirs, texts), partial(lambda texts: runner.run(ours(texts)), texts)
            cpu_beside(f"{interface}, {length:,} bytes", parent, peer, pattern, at_most=0.9)
        runner.run(awaited(producer.close()))


def run() -> None:
    print(f"jobs: {HEADER_BYTES + KEY_BYTES} bytes, {WINDOW} in flight, one worker")
    with Parent(__name__, "dispatcher", quiet=True) as parent:
        plain, gated = Sides(parent, "plain"), Sides(parent, "gated")
        beside("jobs", lambda: bare(plain), lambda: dispatched(gated), "jobs/s")
    print("jobs: durable jobs of patterns.easy against dramatiq")
    if has_redis() and peer_module("dramatiq"):
        for interface in ("blocking", "asyncio"):
            compare_jobs(interface)


if __name__ == "__main__":
    play({"worker": worker, "workers": workers,
          "queue": lambda _child, endpoint, path: easy.JobQueue(endpoint, path).run()})  # fmt: skip
