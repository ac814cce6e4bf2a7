"""Long answers on real sockets, plain and encrypted: to clients that are slow, stall, or leave."""

import asyncio
import os
import random
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import uvloop

from dws.protocol.limits import KIB, MIB
from dws.web.server.certificates import Certificate
from dws.web.server.connection import Connection, HttpService
from dws.web.server.exchange import Exchange
from dws.web.server.writer import TCP_NOTSENT_LOWAT, UNSENT_MAX_BYTES, ContentRange
from tests.web.sites.certificates import made

PAGE = random.Random(1).randbytes(3 * MIB)
PART_BYTES = 100 * KIB
each_scheme = pytest.mark.parametrize("scheme", ["http", "https"])
each_source = pytest.mark.parametrize("path", ["/bytes", "/file", "/stream"])


class FileContent:
    def __init__(self, path: Path) -> None:
        self._path = path

    def send(self, socket: int, start: int, end: int) -> int:
        with self._path.open("rb") as file:
            return os.sendfile(socket, file.fileno(), start, end - start)

    def read(self, start: int, end: int) -> bytes:
        with self._path.open("rb") as file:
            return os.pread(file.fileno(), end - start, start)


class App:
    def __init__(self, file: Path) -> None:
        self.file = file
        self.streamed_bytes = 0
        self.ended = asyncio.Event()

    async def __rsgi__(self, scope: Exchange, proto: Exchange) -> None:
        try:
            if scope.path == "/bytes":
                proto.response_bytes(200, [], PAGE)
            elif scope.path == "/stream":
                stream = proto.response_stream(200, [("content-length", str(len(PAGE)))])
                for start in range(0, len(PAGE), PART_BYTES):
                    await stream.send_bytes(PAGE[start : start + PART_BYTES])
                    self.streamed_bytes = start
            else:
                end = 1 + len(PAGE) if scope.path == "/file" else 2 * len(PAGE)
                stream = proto.response_stream(200, [("content-length", str(end - 1))])
                await stream.send_range(ContentRange(FileContent(self.file), 1, end))
        finally:
            self.ended.set()


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = made(tmp_path_factory.mktemp("outlet"))
    (directory / "page").write_bytes(b"<" + PAGE + b">")
    return directory


@asynccontextmanager
async def asked(
    files: Path, scheme: str, path: str, *, is_client_plain: bool = False, sockets=socket.socketpair
) -> AsyncIterator[tuple[App, Connection, asyncio.StreamReader, asyncio.StreamWriter]]:
    loop, app = asyncio.get_running_loop(), App(files / "page")
    service, options = HttpService(app, loop), {}
    if scheme == "https":
        service.tls, _ = Certificate(files / "one.pem", files / "one.key").load()
        if not is_client_plain:
            context = ssl.create_default_context(cafile=files / "one.pem")
            options = {"ssl": context, "server_hostname": "localhost"}
    ours, theirs = sockets()
    ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 64 * KIB)
    connection = Connection(service, ours.fileno(), "127.0.0.1", 9)
    await loop.connect_accepted_socket(lambda: connection, ours)
    reader, writer = await asyncio.open_connection(sock=theirs, **options)
    writer.write(f"GET {path} HTTP/1.1\r\nHost: h\r\n\r\n".encode())
    async with asyncio.timeout(120):
        try:
            await reader.readuntil(b"\r\n\r\n")
            yield app, connection, reader, writer
        finally:
            writer.transport.abort()
            while service.connections:
                await asyncio.sleep(0)


async def settle() -> None:
    """Both ends run on this loop: after so many rounds all buffers between them are full."""
    for _ in range(200):
        await asyncio.sleep(0)


@each_scheme
@each_source
def test_slow_client_gets_the_whole_body_with_backpressure(files: Path, scheme: str, path: str) -> None:
    async def play() -> None:
        async with asked(files, scheme, path) as (app, connection, reader, _):
            for start in range(0, len(PAGE), MIB):
                await settle()
                assert app.streamed_bytes < start + 2 * MIB
                connection.service.tick(connection.service.now + 50)
                assert await reader.readexactly(MIB) == PAGE[start : start + MIB]

    uvloop.run(play())


@each_scheme
@each_source
@pytest.mark.parametrize("client", ["stalls", "leaves"])
def test_connection_is_released_if_the_client_stalls_or_disconnects(
    files: Path, scheme: str, path: str, client: str
) -> None:
    async def play() -> None:
        async with asked(files, scheme, path) as (app, connection, _, writer):
            await settle()
            if client == "leaves":
                writer.transport.abort()
            else:
                for seconds in (1, 61):
                    connection.service.tick(connection.service.now + seconds)
            await settle()
            assert app.ended.is_set()
            assert not connection.service.connections
            assert not connection.writer.waiting_bytes

    uvloop.run(play())


def test_truncated_file_aborts_the_response_and_is_logged(
    files: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def play() -> bytes:
        async with asked(files, "http", "/beyond") as (_, _, reader, _):
            return await reader.read()

    assert uvloop.run(play()) == PAGE + b">"
    assert "was truncated while it was being sent" in caplog.text


def test_plain_http_to_the_https_port_gets_a_readable_error(files: Path) -> None:
    async def play() -> bytes:
        async with asked(files, "https", "/bytes", is_client_plain=True) as (_, _, reader, _):
            return await reader.read()

    assert uvloop.run(play()).endswith(b"use a URL that starts with https://\n")


@pytest.mark.parametrize("then", ["slows down", "leaves"])
def test_only_a_fast_client_holds_a_spare_buffer(files: Path, then: str) -> None:
    async def play() -> None:
        async with asked(files, "https", "/file") as (_, connection, reader, writer):
            service = connection.service
            await settle()
            assert not service.spare_buffers.used
            assert await reader.readexactly(len(PAGE)) == PAGE
            service.tick(service.now + 1)
            assert service.spare_buffers.used == 1
            if then == "leaves":
                writer.transport.abort()
                await settle()
            else:
                service.tick(service.now + 1)
            assert not service.spare_buffers.used

    uvloop.run(play())


def test_kernel_queues_more_of_a_file_only_while_its_client_is_fast(files: Path) -> None:
    async def play() -> None:
        async with asked(files, "http", "/file", sockets=lambda: pair) as (_, connection, reader, _):
            assert await reader.readexactly(len(PAGE)) == PAGE
            for expected_bytes in 2 * MIB, UNSENT_MAX_BYTES:
                connection.service.tick(connection.service.now + 1)
                assert ours.getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT) == expected_bytes

    with socket.create_server(("127.0.0.1", 0)) as listener:
        theirs = socket.create_connection(listener.getsockname())
        ours, _ = listener.accept()
    pair = ours, theirs
    uvloop.run(play())
