"""Compares the CPU time of `patterns.easy` with that of other libraries, for the cookbook's table.

Each round runs both back to back, so that background load affects them equally. The result is the median of
the ratios.
"""

import asyncio
import importlib.util
import itertools
import os
import shutil
import socket
import statistics
import sys
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.client import HTTPConnection
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from typing import Any, Final

import zmq

from patterns import easy
from patterns.demos.processes import Child, DemoStuck, Parent, play
from patterns.zeromq import interrupts

#: Use many short rounds, because on a busy host every long round would be disturbed.
ROUNDS: Final = 25
INTERFACES: Final = ("blocking", "asyncio")
#: A call's size → the number of calls in a batch, and the limit on its CPU time relative to grpcio's.
CALLS: Final = {100: (200, 0.7), 1 << 20: (20, 1.2)}
#: The size of a durable job's argument → the number of jobs in a batch.
JOBS: Final = {100: 100, 256 << 10: 10}
#: An update's size → the number of updates in a batch. An empty update ends the batch.
UPDATES: Final = {100: 100, 256 << 10: 20}
LOCKS: Final = 200
FILE_BYTES: Final = 32 << 20
CHUNK_BYTES: Final = 1 << 20


def run(name: str) -> None:
    """Print the comparisons for one of `patterns.bench.NAMES`, unless a library or Redis is missing."""
    if name == "request_reply":
        print("request_reply: calls against grpcio")
        if grpc := peer_module("grpc"):
            for interface in INTERFACES:
                compare_calls(grpc, interface)
    elif name == "jobs":
        print("jobs: durable jobs against dramatiq, on a Redis that syncs each write")
        if has_redis() and peer_module("dramatiq"):
            for interface in INTERFACES:
                compare_jobs(interface)
    elif name == "snapshot":
        print("snapshot: updates against Redis, with streams for durable ones")
        if has_redis():
            for interface in INTERFACES:
                compare_updates(interface, is_durable=False)
                compare_updates(interface, is_durable=True)
    elif name == "mutex":
        print("mutex: acquiring and releasing a lock against redis-py")
        if has_redis():
            for interface in INTERFACES:
                compare_locks(interface)
    else:
        print(f"transfer: a download of {FILE_BYTES >> 20} MiB against http.server")
        if peer_module("http.server"):
            with interrupts.scratch("patterns-") as directory:
                compare_downloads(directory)


def cpu_beside(
    title: str, parent: Parent, peer: Callable[[], int], pattern: Callable[[], int], *, at_most: float
) -> None:
    """Print the CPU time of a pattern's operation relative to a peer's, summed over all processes.

    `peer` and `pattern` each run a short batch of operations and return their number.
    """

    def cost_us(batch: Callable[[], int]) -> float:
        before_s, count = parent.cpu_s(), batch()
        return (parent.cpu_s() - before_s) / count * 1e6

    _warm_up, *rounds = [(cost_us(peer), cost_us(pattern)) for _ in range(ROUNDS + 1)]
    middle = statistics.median(pattern_us / peer_us for peer_us, pattern_us in rounds)
    base, measured = map(statistics.median, zip(*rounds, strict=True))
    verdict = "reached" if middle <= at_most else "NOT REACHED"
    print(
        f"  {title}: {middle:.2f} of the peer's CPU time; target {at_most:g}: {verdict}; "
        f"peer {base:,.0f} us, pattern {measured:,.0f} us",
        flush=True,
    )


def peer_module(name: str) -> Any:
    """Import a library to compare with. If the comparison cannot run, say why and return None."""
    if sys.platform == "linux" and importlib.util.find_spec(name):
        return importlib.import_module(name)
    print(f"  skipped: this comparison needs Linux and the module {name}")
    return None


def has_redis() -> bool:
    if shutil.which("redis-server") is None:
        print("  skipped: this comparison needs the program redis-server")
        return False
    return peer_module("redis") is not None


def start_redis(parent: Parent, directory: Path | None = None) -> int:
    """Start Redis and return its port. With a directory, Redis syncs each write before it replies."""
    port, options = free_port(), ["--bind", "127.0.0.1", "--save", "", "--logfile", "/dev/null"]
    if directory is not None:
        options += "--dir", str(directory), "--appendonly", "yes", "--appendfsync", "always"
        options += "--auto-aof-rewrite-percentage", "0"
    parent.start_program("redis", "redis-server", "--port", port, *options)
    for _ in range(600):
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return port
        time.sleep(0.05)
    raise DemoStuck("redis-server did not start within 30 s")


async def awaited(outcome: Any) -> Any:
    """Return the result of a blocking or an async call, so that one benchmark serves both interfaces."""
    return await outcome if hasattr(outcome, "__await__") else outcome


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


# Calls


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


# Durable jobs


def length_of(text: str) -> int:
    return len(text)


def dramatiq_actor(port: int) -> Any:
    broker = peer_module("dramatiq.brokers.redis").RedisBroker(host="127.0.0.1", port=port)
    backend = peer_module("dramatiq.results.backends").RedisBackend(client=broker.client)
    broker.add_middleware(peer_module("dramatiq.results").Results(backend=backend))
    peer_module("dramatiq").set_broker(broker)
    return peer_module("dramatiq").actor(length_of, store_results=True)


def workers(_child: Child, interface: str, endpoint: str, port: str) -> None:
    peer_module("dramatiq").Worker(dramatiq_actor(int(port)).broker, worker_threads=4).start()
    ours = easy.AsyncWorker(endpoint, tasks=4) if interface == "asyncio" else easy.Worker(endpoint, threads=4)
    ours.task(length_of)
    asyncio.run(ours.run() if isinstance(ours, easy.AsyncWorker) else ours.run_async())


def compare_jobs(interface: str) -> None:
    endpoint = f"tcp://127.0.0.1:{free_port()}"
    producer = (easy.AsyncProducer if interface == "asyncio" else easy.Producer)(endpoint)

    def theirs(texts: list[str]) -> int:
        return len([job.get_result(block=True) for job in list(map(actor.send, texts))])

    async def ours(texts: list[str]) -> int:
        jobs = [await awaited(producer.submit(length_of, text)) for text in texts]
        return len([await awaited(job.result()) for job in jobs])

    with Parent(__name__, "producer", quiet=True) as parent, asyncio.Runner() as runner:
        actor = dramatiq_actor(port := start_redis(parent, parent.directory))
        parent.start("queue", "queue", endpoint, f"{parent.directory}/jobs.sqlite")
        parent.start("workers", "workers", interface, endpoint, port)
        for length, count in JOBS.items():
            texts = ["x" * length] * count
            peer, pattern = partial(theirs, texts), partial(lambda texts: runner.run(ours(texts)), texts)
            cpu_beside(f"{interface}, {length:,} bytes", parent, peer, pattern, at_most=0.9)
        runner.run(awaited(producer.close()))


# Updates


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
        values = [os.urandom(size) for _ in range(UPDATES[size])]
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
        for size in UPDATES:
            peer, pattern = batch_of(send_to_redis, size), batch_of(partial(publisher.publish, "t"), size)
            title = f"{interface}, {'durable' if is_durable else 'in memory'}, {size:,} bytes"
            cpu_beside(title, parent, peer, pattern, at_most=1.3)
        parent.kill("ours")
        runner.run(awaited(publisher.close(0)))


# Locks


def serve_locks(_child: Child, endpoint: str, directory: str) -> None:
    with easy.LockServer(endpoint, f"{directory}/epoch", lease_s=1):
        sys.stdin.read()


def compare_locks(interface: str) -> None:
    endpoint, names = f"tcp://127.0.0.1:{free_port()}", map(str, itertools.count())
    redis = peer_module("redis.asyncio" if interface == "asyncio" else "redis")

    async def use(locks: Iterable[Any]) -> int:
        for lock in itertools.islice(locks, LOCKS):
            await awaited(lock.acquire())
            await awaited(lock.release())
        return LOCKS

    def batch(make: Callable[[str], Any], *, is_reused: bool) -> Callable[[], int]:
        locks = itertools.repeat(make("one")) if is_reused else map(make, names)
        return lambda: runner.run(use(locks))

    with Parent(__name__, "bench", quiet=True) as parent, asyncio.Runner() as runner:
        parent.start("serve_locks", "locks", endpoint, parent.directory)
        client = redis.Redis(host="127.0.0.1", port=start_redis(parent))
        ours = partial(easy.AsyncLock if interface == "asyncio" else easy.Lock, endpoint)
        for title, is_reused in (("one name", True), ("many names", False)):
            peer, pattern = (batch(make, is_reused=is_reused) for make in (client.lock, ours))
            cpu_beside(f"{interface}, {title}", parent, peer, pattern, at_most=1.5)
        runner.run(awaited(client.connection_pool.disconnect()))


# Downloads


class QuietHandler(SimpleHTTPRequestHandler):
    def log_message(self, *_arguments: object) -> None:
        """Print no line for a request."""


def serve_files(_child: Child, directory: str, endpoint: str, port: str) -> None:
    server = HTTPServer(("127.0.0.1", int(port)), partial(QuietHandler, directory=directory))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    with easy.FileServer(endpoint, directory):
        sys.stdin.read()


def compare_downloads(directory: Path) -> None:
    endpoint, port, copy = f"tcp://127.0.0.1:{free_port()}", free_port(), directory / "copy"
    (directory / "file").write_bytes(os.urandom(FILE_BYTES))

    def over_http() -> int:
        (connection := HTTPConnection("127.0.0.1", port)).request("GET", "/file")
        with connection.getresponse() as response, (directory / "part").open("wb") as file:
            shutil.copyfileobj(response, file, CHUNK_BYTES)
            os.fsync(file.fileno())
        return (directory / "part").replace(copy).stat().st_size // FILE_BYTES

    def fetched() -> int:
        return easy.fetch(endpoint, "file", copy).stat().st_size // FILE_BYTES

    with Parent(__name__, "reader", quiet=True) as parent:
        parent.start("serve_files", "servers", directory, endpoint, port)
        fetched()  # waits for the servers to start
        cpu_beside("fetch, which runs fetch_async", parent, over_http, fetched, at_most=1.5)


if __name__ == "__main__":
    play({
        "serve_calls": lambda _child, *arguments: asyncio.run(serve_calls(*arguments)),
        "queue": lambda _child, endpoint, path: easy.JobQueue(endpoint, path).run(),
        "workers": workers, "subscribe": subscribe, "subscribe_to_redis": subscribe_to_redis,
        "serve_locks": serve_locks, "serve_files": serve_files,
    })  # fmt: skip
