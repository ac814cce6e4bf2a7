"""A forked child keeps none of the ports, connections and file locks of its killed parent."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from patterns import easy
from patterns.address import Address
from patterns.easy.inheritance import _find_sockets
from tests.support.ports import free_port

PARENT = """
import asyncio, os, socket, stat, sys, threading
from contextlib import ExitStack, suppress
from patterns import easy

def open_sockets():
    found = set()
    for descriptor in range(3, 1024):
        with suppress(OSError):
            if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                found.add(descriptor)
    return found

class StalledFiles(easy.FileServer):
    def read(self, *arguments):
        reading.set()
        threading.Event().wait()

async def main(services, queues, publishers, groups, locks, files):
    listener = socket.create_server(("127.0.0.1", 0))
    own = [listener, socket.create_connection(listener.getsockname()), *socket.socketpair()]
    socket.setdefaulttimeout(60)
    before, enter = open_sockets(), ExitStack().enter_context
    service, worker = easy.AsyncService(services), easy.Worker(queues.replace("127.0.0.1", "localhost"))
    service.method(abs), worker.task(abs)
    for each in (easy.JobQueue(queues, "jobs"), easy.PresenceServer(groups), easy.LockServer(locks), worker):
        enter(each)
    enter(easy.Publisher(publishers, "updates", initial={"a": 1}))
    enter(easy.Subscriber(publishers.replace("//", f"//../{os.path.basename(os.getcwd())}/"))).get(60)
    enter(easy.Presence(groups, "parent")).who()
    producer = easy.Producer(queues)
    producer.submit(abs, -1).result(60)
    enter(StalledFiles(files, "."))
    download = asyncio.create_task(easy.fetch_async(files, "source", "target"))
    await asyncio.to_thread(reading.wait, 60)
    async with service, easy.AsyncClient(services) as client:
        await client.call(abs, -1)
        if os.fork() == 0:
            is_unchanged = all(os.get_blocking(each.fileno()) for each in own)
            print(len(open_sockets() ^ before), is_unchanged, producer.submit(abs, -2).result(60), flush=True)
        os.read(0, 1)
        os._exit(0)

reading = threading.Event()
asyncio.run(main(*sys.argv[1:]))
"""


def test_all_servers_start_again_while_a_forked_child_lives(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("source").write_text("content")
    services, queues, locks, files = (f"tcp://127.0.0.1:{free_port()}" for _ in range(4))
    publishers, groups = "ipc://socket", f"ipc://@patterns-{os.getpid()}"
    command = [sys.executable, "-c", PARENT, services, queues, publishers, groups, locks, files]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as parent:
        assert parent.stdout.readline() == "0 True 2\n"
        parent.kill()
        parent.wait()
        with (
            easy.Service(services), easy.JobQueue(queues, "jobs"), easy.Publisher(publishers, "updates"),
            easy.PresenceServer(groups), easy.LockServer(locks), easy.FileServer(files, "."),
        ):  # fmt: skip
            assert easy.fetch(files, "source", "target").read_text() == "content"
        parent.communicate()  # the child ends when its input is closed


@pytest.mark.parametrize(("host", "is_found"), [("0.0.0.0", True), ("127.0.0.2", False), ("::", False)])
def test_socket_belongs_to_a_server_only_at_its_address(host: str, is_found: bool) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        found = _find_sockets({Address(host, listener.getsockname()[1])}, set())
        assert (listener.fileno() in found) == is_found
