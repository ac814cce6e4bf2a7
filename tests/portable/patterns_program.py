"""Uses each pattern of `patterns.easy`. `test_other_systems.py` runs this program."""

import asyncio
import signal
import sys
from pathlib import Path

import pytest

from patterns import easy

ANY_PORT, WITHIN_S = "tcp://127.0.0.1:*", 120


def double(number):
    return 2 * number


def interrupt():
    signal.raise_signal(signal.SIGINT)
    return "finished"


async def call_async(endpoint):
    async with easy.AsyncClient(endpoint, timeout_s=WITHIN_S) as client:
        return await asyncio.gather(*(client.call("double", number) for number in range(50)))


service = easy.Service(ANY_PORT)
service.method(double)
with service, easy.Client(service.endpoint, timeout_s=WITHIN_S) as client:
    assert client.call("double", 2) == 4
    assert asyncio.run(call_async(service.endpoint)) == list(range(0, 100, 2))

with easy.JobQueue(ANY_PORT, "jobs.sqlite") as queue, easy.Producer(queue.endpoint) as producer:
    worker = easy.Worker(queue.endpoint)
    worker.task(interrupt)
    job = producer.submit("interrupt")
    with pytest.raises(TimeoutError):
        job.result(0.25)
    worker.run()
    assert job.result(WITHIN_S) == "finished"

with easy.Publisher(ANY_PORT, "feed.sqlite") as feed, easy.Subscriber(feed.endpoint, "seen") as subscriber:
    for price in range(3):
        feed.publish("gold", price)
        assert subscriber.get(WITHIN_S).value == price

with easy.LockServer(ANY_PORT, lease_s=1) as locks:
    lock = easy.Lock(locks.endpoint, "printer")
    assert lock.acquire(WITHIN_S) > 0
    lock.close()

with easy.PresenceServer(ANY_PORT) as server, easy.Presence(server.endpoint, "me") as presence:
    assert presence.get(WITHIN_S).name == "me"

Path("video").write_bytes(content := b"line\r\nline\n\x1a" * 200_000)
with easy.FileServer(ANY_PORT, ".") as files:
    assert easy.fetch(files.endpoint, "video", "copy").read_bytes() == content

if sys.platform == "win32":
    with pytest.raises(ValueError, match="use an endpoint such as tcp://"):
        easy.Client("ipc://service")
