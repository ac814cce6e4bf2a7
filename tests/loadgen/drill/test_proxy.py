"""The TCP proxy: what passes, what does not, and when."""

import random
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

import pytest

from loadgen.drill.proxy import BACK, FORWARD, TcpProxy
from tests.loadgen.drill.test_line import received
from tests.support import waiting

WITHIN_S = 10.0
until = partial(waiting.until, within_s=WITHIN_S)
#: How long is waited for what must not come.
SILENCE_S = 0.15
#: On 127.0.0.1 clients of other tests may still try to reach a port that is now one of these.
HOST = "127.77.255.1"


class Echo:
    """A server that sends back what it gets, each connection in a thread."""

    def __init__(self) -> None:
        self.listener = socket.create_server((HOST, 0))
        self.threads = [threading.Thread(target=self._accept)]
        self.threads[0].start()

    @property
    def place(self) -> tuple[str, int]:
        host, port = self.listener.getsockname()
        return host, port

    def _accept(self) -> None:
        while True:
            try:
                one, _ = self.listener.accept()
            except OSError:
                return
            thread = threading.Thread(target=self._serve, args=(one,))
            self.threads.append(thread)
            thread.start()

    def _serve(self, one: socket.socket) -> None:
        with one:
            try:
                while data := one.recv(65536):
                    one.sendall(data)
            except OSError:
                return

    def close(self) -> None:
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
        for thread in self.threads:
            thread.join(WITHIN_S)


@pytest.fixture
def proxy() -> Iterator[TcpProxy]:
    echo = Echo()
    with TcpProxy(echo.place, HOST) as proxy:
        yield proxy
    echo.close()


@pytest.fixture
def near(proxy: TcpProxy) -> Iterator[socket.socket]:
    with socket.create_connection((proxy.host, proxy.port), timeout=WITHIN_S) as near:
        yield near


def is_silent(near: socket.socket) -> bool:
    near.settimeout(SILENCE_S)
    try:
        return not near.recv(1)
    except TimeoutError:
        return True
    finally:
        near.settimeout(WITHIN_S)


def test_bytes_pass_unchanged_and_are_counted(proxy: TcpProxy, near: socket.socket, seed: int) -> None:
    body = random.Random(seed).randbytes(3_000_000)
    sender = threading.Thread(target=near.sendall, args=(body,))
    sender.start()
    assert received(near, len(body)) == body
    sender.join()
    # A piece is counted after it was sent: whoever has it may be ahead of the count.
    until(lambda: proxy.passed_bytes() == 2 * len(body), "every byte is counted")


@pytest.mark.parametrize("way", [FORWARD, BACK])
def test_data_held_by_a_one_way_partition_arrives_after_healing(
    proxy: TcpProxy, near: socket.socket, way: str
) -> None:
    near.sendall(b"before")
    assert received(near, 6) == b"before"
    proxy.cut(way)
    near.sendall(b"while")
    assert is_silent(near)
    # The other way is open: with only the answers cut, the question arrives.
    until(lambda: proxy.line.ways[FORWARD].passed_bytes == (6 if way == FORWARD else 11), "the question")
    proxy.heal()
    assert received(near, 5) == b"while"


def test_new_connection_stalls_until_the_partition_heals(proxy: TcpProxy) -> None:
    proxy.cut()
    with socket.create_connection((proxy.host, proxy.port), timeout=WITHIN_S) as near:
        near.sendall(b"hello")
        assert is_silent(near)
        proxy.heal()
        assert received(near, 5) == b"hello"


def test_connection_close_is_not_forwarded_until_the_partition_heals(
    proxy: TcpProxy, near: socket.socket
) -> None:
    near.sendall(b"x")
    assert received(near, 1) == b"x"
    proxy.cut()
    near.shutdown(socket.SHUT_WR)
    until(lambda: proxy.connections == 1, "the connection stands")
    assert is_silent(near)
    proxy.heal()
    assert near.recv(1) == b""
    until(lambda: proxy.connections == 0, "both ends are closed")


def test_a_delay_is_added_each_way(proxy: TcpProxy, near: socket.socket) -> None:
    proxy.delay(0.1)
    began = time.monotonic()
    near.sendall(b"x")
    assert received(near, 1) == b"x"
    assert time.monotonic() - began >= 0.2


def test_proxy_limits_the_rate_of_a_throttled_direction(proxy: TcpProxy, near: socket.socket) -> None:
    proxy.slow(100_000, BACK)
    began = time.monotonic()
    near.sendall(bytes(30_000))
    assert received(near, 30_000) == bytes(30_000)
    # All but the first part has to wait for the parts before it.
    assert time.monotonic() - began >= 0.27


def test_reset_closes_existing_connections_and_allows_new_ones(proxy: TcpProxy, near: socket.socket) -> None:
    near.sendall(b"x")
    assert received(near, 1) == b"x"
    proxy.reset()
    with suppress(ConnectionResetError):
        assert near.recv(1) == b""
    with socket.create_connection((proxy.host, proxy.port), timeout=WITHIN_S) as again:
        again.sendall(b"y")
        assert received(again, 1) == b"y"


def test_proxy_close_is_idempotent_and_safe_after_its_thread_exits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A thread that looks by itself, at that very moment, may be gone before the bell is rung."""
    closed = TcpProxy(("127.0.0.1", 9))
    relay = closed._relay
    ring = relay.ring

    def ring_late() -> None:
        ring()
        closed._thread.join(WITHIN_S)
        ring()

    monkeypatch.setattr(relay, "ring", ring_late)
    closed.close()
    closed.close()
    assert not closed._thread.is_alive()
    assert [each.fileno() for each in (relay._bell, relay._ear)] == [-1] * 2
    with pytest.raises(OSError):
        socket.create_connection((closed.host, closed.port), timeout=WITHIN_S)


def test_waking_a_stopped_relay_does_not_block() -> None:
    with TcpProxy(("127.0.0.1", 9)) as proxy:
        proxy._relay.stop()
        proxy._thread.join(WITHIN_S)
        assert not proxy._thread.is_alive()
        for _ in range(10_000):
            proxy.heal()


def test_proxy_closes_the_connection_if_the_upstream_is_not_listening() -> None:
    with socket.create_server((HOST, 0)) as gone:
        place = gone.getsockname()
    with (
        TcpProxy(place, HOST) as proxy,
        socket.create_connection((proxy.host, proxy.port), timeout=WITHIN_S) as near,
        suppress(ConnectionResetError),
    ):
        assert near.recv(1) == b""
