"""The TCP relay: what passes, what does not, and when."""

import random
import socket
import struct
import threading
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial

import pytest

from loadgen.drill.relay import BACK, FORWARD, Address, Relay
from tests.loadgen.drill.test_line import connected, received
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
def echo() -> Iterator[Echo]:
    with closing(Echo()) as echo:
        yield echo


@pytest.fixture
def relay(echo: Echo) -> Iterator[Relay]:
    """It is closed before the echo, whose threads wait for their connections to end."""
    with Relay() as relay:
        yield relay


@pytest.fixture
def address(relay: Relay, echo: Echo) -> Address:
    return relay.listen((HOST, 0), echo.place)


@pytest.fixture
def near(address: Address) -> Iterator[socket.socket]:
    with socket.create_connection(address, timeout=WITHIN_S) as near:
        yield near


def is_silent(near: socket.socket) -> bool:
    near.settimeout(SILENCE_S)
    try:
        return not near.recv(1)
    except TimeoutError:
        return True
    finally:
        near.settimeout(WITHIN_S)


def test_bytes_pass_unchanged_and_are_counted(relay: Relay, near: socket.socket, seed: int) -> None:
    body = random.Random(seed).randbytes(3_000_000)
    sender = threading.Thread(target=near.sendall, args=(body,))
    sender.start()
    assert received(near, len(body)) == body
    sender.join()
    # A piece is counted after it was sent: whoever has it may be ahead of the count.
    until(lambda: relay.passed_bytes() == 2 * len(body), "every byte is counted")


@pytest.mark.parametrize("way", [FORWARD, BACK])
def test_data_held_by_a_one_way_partition_arrives_after_healing(
    relay: Relay, near: socket.socket, way: str
) -> None:
    near.sendall(b"before")
    assert received(near, 6) == b"before"
    relay.cut(way)
    near.sendall(b"while")
    assert is_silent(near)
    # The other way is open: with only the answers cut, the question arrives.
    until(lambda: relay.passed_bytes(FORWARD) == (6 if way == FORWARD else 11), "the question")
    relay.heal()
    assert received(near, 5) == b"while"


def test_new_connection_stalls_until_the_partition_heals(relay: Relay, address: Address) -> None:
    relay.cut()
    with socket.create_connection(address, timeout=WITHIN_S) as near:
        near.sendall(b"hello")
        assert is_silent(near)
        relay.heal()
        assert received(near, 5) == b"hello"


def test_connection_close_is_not_forwarded_until_the_partition_heals(
    relay: Relay, near: socket.socket
) -> None:
    near.sendall(b"x")
    assert received(near, 1) == b"x"
    relay.cut()
    near.shutdown(socket.SHUT_WR)
    until(lambda: len(relay._connections) == 1, "the connection stands")
    assert is_silent(near)
    relay.heal()
    assert near.recv(1) == b""
    until(lambda: len(relay._connections) == 0, "both ends are closed")


def test_a_delay_is_added_each_way(relay: Relay, near: socket.socket) -> None:
    relay.delay(0.1)
    began = time.monotonic()
    near.sendall(b"x")
    assert received(near, 1) == b"x"
    assert time.monotonic() - began >= 0.2


def test_relay_limits_the_rate_of_a_throttled_direction(relay: Relay, near: socket.socket) -> None:
    relay.slow(100_000, BACK)
    began = time.monotonic()
    near.sendall(bytes(30_000))
    assert received(near, 30_000) == bytes(30_000)
    # All but the first part has to wait for the parts before it.
    assert time.monotonic() - began >= 0.27


def test_reset_closes_existing_connections_and_allows_new_ones(
    relay: Relay, address: Address, near: socket.socket
) -> None:
    near.sendall(b"x")
    assert received(near, 1) == b"x"
    relay.reset()
    with suppress(ConnectionResetError):
        assert near.recv(1) == b""
    with socket.create_connection(address, timeout=WITHIN_S) as again:
        again.sendall(b"y")
        assert received(again, 1) == b"y"


def test_closed_relay_has_no_connections_and_no_listeners(
    relay: Relay, address: Address, near: socket.socket
) -> None:
    near.sendall(b"x")
    assert received(near, 1) == b"x"
    relay.close()
    relay.close()
    assert near.recv(1) == b""
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(address, timeout=WITHIN_S)


def test_relay_closes_the_connection_if_the_upstream_is_not_listening(relay: Relay) -> None:
    with socket.create_server((HOST, 0)) as gone:
        address = relay.listen((HOST, 0), gone.getsockname())
    with socket.create_connection(address, timeout=WITHIN_S) as near, suppress(ConnectionResetError):
        assert near.recv(1) == b""


def test_connection_reset_is_not_forwarded_until_the_partition_heals(relay: Relay) -> None:
    with socket.create_server((HOST, 0)) as listener:
        near, far = connected(relay, listener)
    with near, far:
        relay.cut()
        far.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        far.close()
        near.settimeout(SILENCE_S)
        with pytest.raises(TimeoutError):
            near.recv(1)
        near.settimeout(WITHIN_S)
        relay.heal()
        assert near.recv(1) == b""


def test_sender_is_blocked_if_the_receiver_does_not_read(relay: Relay) -> None:
    with socket.create_server((HOST, 0)) as listener:
        near, far = connected(relay, listener)
    with near, far:
        near.settimeout(4 * SILENCE_S)
        with pytest.raises(TimeoutError):
            near.sendall(bytes(64 << 20))
        assert relay.passed_bytes() < 32 << 20
