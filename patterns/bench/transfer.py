"""Transfer benchmark: credit-based flow control compared with an unthrottled flood of the same chunks.

In the flood, the source sends as fast as possible into unlimited queues. Both use zero-copy frames.
The `fetch` of `patterns.easy` is then compared with a download from `http.server`.
"""

import os
import shutil
import sys
import threading
import time
from functools import partial
from http.client import HTTPConnection
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from typing import Final

import zmq

from patterns import easy
from patterns.bench.measure import Caller, beside, cpu_beside, free_port, peer_module
from patterns.demos.processes import FRAME_MAX_BYTES, Child, Parent, play
from patterns.transfer import Transfer
from patterns.zeromq import interrupts
from patterns.zeromq.sockets import make_socket

CHUNK_BYTES: Final = 1 << 20
CREDIT_BYTES: Final = 16 << 20
SIZE_BYTES: Final = 256 << 20
TIMEOUT_S: Final = 10.0
MUST_REACH: Final = 0.8
FILE_BYTES: Final = 32 << 20


def flood_source(child: Child, endpoint: str) -> None:
    """Answer a request by sending all the requested chunks without flow control."""
    socket = child.bound(zmq.ROUTER, endpoint)
    socket.setsockopt(zmq.SNDHWM, 0)
    held = bytes(CHUNK_BYTES)

    def flood(_limit: int) -> None:
        peer, chunks = socket.recv_multipart()
        for _ in range(int(chunks)):
            socket.send(peer, zmq.SNDMORE)
            socket.send(held, copy=False)

    child.serve(socket, flood)


def source(child: Child, endpoint: str) -> None:
    held = memoryview(bytes(CHUNK_BYTES))
    child.reply_with(endpoint, lambda length: held[: int(bytes(length))])


def flood(parent: Parent) -> float:
    """Return the throughput in MB/s without flow control."""
    socket = make_socket(parent.context, zmq.DEALER, frame_max_bytes=FRAME_MAX_BYTES, hwm=0)
    socket.setsockopt(zmq.RCVTIMEO, int(TIMEOUT_S * 1000))
    socket.connect(parent.endpoint("flood"))
    socket.send(b"1")
    socket.recv()
    began = time.perf_counter()
    socket.send(b"%d" % (SIZE_BYTES // CHUNK_BYTES))
    received = 0
    while received < SIZE_BYTES:
        received += len(socket.recv(copy=False).buffer)
    elapsed_s = time.perf_counter() - began
    socket.close(0)
    return SIZE_BYTES / elapsed_s / 1e6


class Fetch(Caller[int]):
    quantum = 16

    def run(self, size_bytes: int) -> None:
        self._transfer = Transfer(size_bytes, CHUNK_BYTES, CREDIT_BYTES)
        self._ask()
        while not self._transfer.done:
            self._loop.run_once()

    def _ask(self) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        for offset, length in self._transfer.ask():
            self._calls.call(self._endpoint, b"%d" % length, offset, deadline)

    def _drain(self, socket: "zmq.Socket[bytes]", limit: int) -> None:
        for _ in range(limit):
            received = self._calls.receive(socket)
            if received is None:
                return
            self._transfer.arrive(received[0])
            # Request more only when half the credit is free, because waking the source per chunk is slower.
            if self._transfer.outstanding <= CREDIT_BYTES // CHUNK_BYTES // 2:
                self._ask()


def under_credit(parent: Parent) -> float:
    """Return the throughput in MB/s with credit-based flow control."""
    fetch = Fetch(parent, "source")
    fetch.run(CHUNK_BYTES)
    began = time.perf_counter()
    fetch.run(SIZE_BYTES)
    elapsed_s = time.perf_counter() - began
    fetch.close()
    return SIZE_BYTES / elapsed_s / 1e6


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


def run() -> None:
    print(
        f"transfer: {SIZE_BYTES >> 20} MiB in chunks of {CHUNK_BYTES >> 20} MiB; "
        f"no flow control (baseline) against {CREDIT_BYTES >> 20} MiB of credit"
    )
    with Parent(__name__, "reader", quiet=True) as parent:
        parent.start("flood_source", "flood", parent.endpoint("flood"))
        parent.start("source", "source", parent.endpoint("source"))
        beside(
            "1 MiB chunks", lambda: flood(parent), lambda: under_credit(parent), "MB/s", at_least=MUST_REACH
        )
    print(f"transfer: a download of {FILE_BYTES >> 20} MiB with patterns.easy against http.server")
    if peer_module("http.server"):
        with interrupts.scratch("patterns-") as directory:
            compare_downloads(Path(directory))


if __name__ == "__main__":
    play({"flood_source": flood_source, "source": source, "serve_files": serve_files})
