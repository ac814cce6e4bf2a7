"""All classes share one lifecycle: an exclusive bind, a bounded drain, and clean-up when collected."""

import asyncio
import gc
import os
import signal
import subprocess
import sys
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import pytest
import zmq

from patterns import easy
from patterns.easy.kinds import QUESTION
from patterns.request_reply import Requester
from tests.patterns.endpoints import ANY_PORT
from tests.support.ports import free_port
from tests.support.waiting import until

WITHIN_S = 60
SERVERS = [
    easy.Service, partial(easy.FileServer, directory="."), easy.JobQueue, easy.LockServer,
    easy.PresenceServer, easy.Publisher, easy.AsyncService, easy.AsyncPublisher,
]  # fmt: skip


class Gate:
    """A handler that waits until the test lets it return."""

    def __init__(self) -> None:
        self.entered, self.opened, self.left = threading.Event(), threading.Event(), threading.Event()

    def wait(self) -> str:
        try:
            self.entered.set()
            until(self.opened.is_set, "the gate is open")
            return "passed"
        finally:
            self.left.set()

    def open_during_drain(self, host) -> None:
        until(lambda: host._loop.drain.has_begun, "the drain has begun")
        self.opened.set()


@pytest.fixture
def socket_path() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as directory:  # pytest's paths are too long for a socket
        yield Path(directory, "socket")


@pytest.mark.parametrize("make", SERVERS)
def test_ipc_endpoint_is_exclusive_until_its_server_has_closed(make, socket_path: Path) -> None:
    async def main() -> None:
        for _ in range(2):
            async with make(f"ipc://{socket_path}"):
                with pytest.raises(OSError, match="Address already in use"):
                    await make(f"ipc://{socket_path}").__aenter__()

    asyncio.run(main())
    assert set(socket_path.parent.iterdir()) <= {socket_path}


def test_only_one_of_several_simultaneous_servers_binds(socket_path: Path) -> None:
    with ThreadPoolExecutor(8) as threads:
        starts = [threads.submit(easy.Publisher, f"ipc://{socket_path}") for _ in range(8)]
    [publisher] = [start.result() for start in starts if not start.exception()]
    publisher.close()


def test_bind_does_not_delete_a_regular_file(socket_path: Path) -> None:
    socket_path.write_text("Dear Ada")
    with pytest.raises(OSError, match="is not a socket"):
        easy.Publisher(f"ipc://{socket_path}")
    assert socket_path.read_text() == "Dear Ada"


def test_closing_publisher_delivers_to_a_subscriber_that_is_not_reading() -> None:
    with easy.Publisher(ANY_PORT) as publisher, easy.Subscriber(publisher.endpoint) as subscriber:
        subscriber.snapshot(WITHIN_S)
        for number in range(100):
            publisher.publish("orders", number)
        publisher.close()
        assert [subscriber.get(WITHIN_S).value for _ in range(100)] == [*range(100)]
        with pytest.raises(RuntimeError, match="is closed"):
            publisher.publish("orders", 100)


def test_service_restarts_under_load_without_a_failed_call() -> None:
    service, calls, may_end = easy.Service(f"tcp://127.0.0.1:{free_port()}", threads=2), [], threading.Event()
    service.method(calls.append)

    def call() -> int:
        count = 0
        while not may_end.is_set():
            client.call("append", 1)
            count += 1
        return count

    with ThreadPoolExecutor(4) as threads, easy.Client(service.endpoint) as client:
        callers = [threads.submit(call) for _ in range(4)]
        for _ in range(3):
            goal = len(calls) + 50
            with service:
                until(lambda goal=goal: len(calls) > goal, "the service gets calls")
        may_end.set()
        with service:
            assert sum(caller.result() for caller in callers) == len(calls)


def test_closing_worker_reports_its_running_job() -> None:
    gate = Gate()
    with easy.JobQueue(ANY_PORT) as queue, easy.Producer(queue.endpoint) as producer:
        worker = easy.Worker(queue.endpoint)
        worker.task(gate.wait)
        with ThreadPoolExecutor() as threads, worker:
            job = producer.submit("wait")
            assert gate.entered.wait(WITHIN_S)
            threads.submit(gate.open_during_drain, worker)
        assert job.result(WITHIN_S) == "passed"


def test_asyncio_objects_drain_at_the_end_of_their_block() -> None:
    async def main() -> None:
        service, entered = easy.AsyncService(ANY_PORT), asyncio.Event()

        @service.method
        async def publish() -> None:
            entered.set()
            for number in range(100):
                await publisher.publish("orders", number)

        async with easy.AsyncPublisher(ANY_PORT) as publisher, service:
            client, subscriber = easy.AsyncClient(service.endpoint), easy.AsyncSubscriber(publisher.endpoint)
            await subscriber.snapshot(WITHIN_S)
            call = asyncio.create_task(client.call("publish"))
            await entered.wait()
        async with client, subscriber, asyncio.timeout(WITHIN_S):
            await call
            assert [(await subscriber.get()).value for _ in range(100)] == [*range(100)]

    asyncio.run(main())


def test_call_that_outlasts_the_grace_period_is_aborted() -> None:
    gate, service = Gate(), easy.Service(ANY_PORT, grace_s=0.1)
    service.method(gate.wait)
    with service, easy.Client(service.endpoint) as client, ThreadPoolExecutor() as threads:
        call = threads.submit(client.call, "wait")
        assert gate.entered.wait(WITHIN_S)
        service.close()
        assert isinstance(call.exception(), ConnectionError) and gate.left.wait(WITHIN_S)


@pytest.mark.parametrize("make", [easy.Service, easy.AsyncService])
def test_method_can_close_its_own_service(make) -> None:
    async def main() -> None:
        service = make(ANY_PORT, grace_s=3600)
        service.method(service.close)
        async with service, easy.AsyncClient(service.endpoint) as client:
            assert await client.call("close") is None

    asyncio.run(main())


@pytest.mark.parametrize("make", SERVERS)
def test_invalid_grace_period_is_refused(make) -> None:
    with pytest.raises(ValueError, match="grace_s must be a positive number"):
        make(ANY_PORT, grace_s=-1)


PROGRAM = """
import asyncio, signal, sys, time
from patterns.easy import AsyncService, Publisher, Service

signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job ignores it
style, calls, updates = sys.argv[1:]
service = (AsyncService if style.startswith("async") else Service)(calls, grace_s=3600)

@service.method
def work(hangs):
    publisher.publish("orders", "begun")
    while hangs or not service._loop.drain.has_begun:
        time.sleep(0.01)
    for number in range(100):
        publisher.publish("orders", number)
    return "finished"

async def block():
    async with service:
        while True:
            await asyncio.sleep(0.1)

with Publisher(updates) as publisher:
    if style == "run":
        service.run()
    elif style == "with":
        with service:
            while True:
                time.sleep(0.1)
    else:
        asyncio.run(service.run() if style == "async run" else block())
"""


@pytest.fixture
def start_call() -> Iterator[Callable]:
    def start(style: str, *, hangs: bool = False):
        calls, updates = (f"tcp://127.0.0.1:{free_port()}" for _ in range(2))
        command = [sys.executable, "-c", PROGRAM, style, calls, updates]
        process = stack.enter_context(subprocess.Popen(command, cwd=Path(__file__).parents[3]))
        stack.callback(process.kill)
        subscriber = stack.enter_context(easy.Subscriber(updates))
        subscriber.snapshot(WITHIN_S)
        call = threads.submit(stack.enter_context(easy.Client(calls)).call, "work", hangs)
        subscriber.get(WITHIN_S)
        return process, call, subscriber

    with ThreadPoolExecutor() as threads, ExitStack() as stack:
        yield start


@pytest.mark.slow
@pytest.mark.parametrize(
    ("style", "number", "status"),
    [
        *((style, signal.SIGTERM, -signal.SIGTERM) for style in ("run", "with", "async run", "async with")),
        *((style, signal.SIGINT, -signal.SIGINT) for style in ("with", "async run")),
        ("run", signal.SIGINT, 0),
    ],
)
def test_signal_drains_the_service_and_its_publisher(start_call, style, number, status) -> None:
    process, call, subscriber = start_call(style)
    process.send_signal(number)
    assert (call.result(), process.wait(WITHIN_S)) == ("finished", status)
    assert [subscriber.get(WITHIN_S).value for _ in range(100)] == [*range(100)]


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("style", ["run", "with"])
def test_second_signal_ends_the_drain(start_call, style, number) -> None:
    process, call, _ = start_call(style, hangs=True)
    until(lambda: process.send_signal(number) or process.poll() is not None, "the process has ended")
    assert isinstance(call.exception(), ConnectionError)


def open_descriptors() -> int:
    gc.collect()
    return len(os.listdir("/dev/fd"))


@pytest.mark.parametrize("is_loop_closed", [False, True])
def test_forgotten_objects_release_their_descriptors(is_loop_closed: bool) -> None:
    endpoint, objects = f"tcp://127.0.0.1:{free_port()}", []

    async def create() -> None:
        objects.extend([await make(ANY_PORT).__aenter__() for make in SERVERS])
        members = easy.Worker, easy.AsyncWorker, partial(easy.AsyncPresence, name="ada")
        objects.extend([await make(endpoint).__aenter__() for make in members])
        objects.extend(make(endpoint) for make in (easy.Client, easy.Producer, easy.Subscriber))
        objects.extend(make(endpoint, "ada") for make in (easy.Lock, easy.Presence))
        for use in (
            partial(easy.AsyncClient(endpoint).call, "anything"), easy.AsyncProducer(endpoint).queue_length,
            easy.AsyncSubscriber(endpoint).get, easy.AsyncLock(endpoint, "door").acquire,
        ):  # fmt: skip
            objects.append(use)
            with suppress(TimeoutError):
                async with asyncio.timeout(0):
                    await use()

    def forget(limit: int) -> None:
        objects.clear()
        until(lambda: open_descriptors() <= limit, "the descriptors are closed", WITHIN_S, every_s=0.05)

    async def main() -> None:
        before = open_descriptors()
        await create()
        if not is_loop_closed:
            await asyncio.to_thread(forget, before)

    before = open_descriptors()
    asyncio.run(main())
    forget(before)


def test_job_handle_keeps_its_producer_open() -> None:
    with easy.JobQueue(ANY_PORT) as queue:
        job = easy.Producer(queue.endpoint).submit(abs, -1)
        gc.collect()
        worker = easy.Worker(queue.endpoint)
        worker.task(abs)
        with worker:
            assert job.result(WITHIN_S) == 1


@pytest.mark.slow
def test_lock_is_collected_only_after_its_release() -> None:
    with easy.LockServer(ANY_PORT, lease_s=2) as server:
        lock = easy.Lock(server.endpoint, "door")
        lock.acquire()
        reference = weakref.ref(lock)
        del lock
        # Only young objects are collected. A full collection can pause all threads for longer than the lease.
        gc.collect(1)
        reference().release()
        until(lambda: reference() is None, "the lock is collected")


def test_frozen_subscriber_delays_a_closing_publisher_only_for_the_grace_period(sockets, caplog) -> None:
    with easy.Publisher(ANY_PORT, grace_s=1) as publisher:
        frozen = sockets(zmq.DEALER, connect=publisher.endpoint)
        frozen.send(Requester(1).request(QUESTION, None, 0)[1])
        frozen.recv()
        publisher.publish("orders", 1)
    assert "subscribers were missing updates: 1" in caplog.text
