"""An emulated line: when bytes arrive, by its own arithmetic; then real connections over one,
which takes at least the time that the rate says, and shares it."""

import random
import socket
import threading
import time
from collections.abc import Iterator

import pytest

from loadgen.drill.relay import BACK, FORWARD, QUEUE_S, Relay, Way

HOST = "127.77.255.2"
WITHIN_S = 30.0


# The arithmetic


def test_arrival_time_includes_queueing_transmission_and_delay() -> None:
    way = Way(bytes_s=1000, delay_s=0.5)
    assert way.carry(100, now=10.0) == pytest.approx(10.6)
    assert way.carry(100, now=10.0) == pytest.approx(10.7)
    # The line stood idle in between.
    assert way.carry(100, now=20.0) == pytest.approx(20.6)
    assert way.passed_bytes == 300


def test_link_without_a_rate_limit_adds_only_its_delay() -> None:
    way = Way(delay_s=0.5)
    assert way.carry(10**9, now=1.0) == way.carry(1, now=1.0) == 1.5
    assert way.room_at(1.0) == 1.0


def test_link_queue_is_bounded_by_transmission_time() -> None:
    way = Way(bytes_s=1000)
    taken = 0
    while way.room_at(5.0) == 5.0:
        way.carry(10, now=5.0)
        taken += 10
    assert taken == pytest.approx(1000 * QUEUE_S, abs=10)
    assert way.room_at(5.0) == pytest.approx(5.0, abs=0.011)
    assert way.room_at(6.0) == 6.0


@pytest.mark.parametrize("bytes_s", [64_000, 1_000_000, 100_000_000])
def test_link_uses_small_pieces_and_a_window_that_covers_its_delay(bytes_s: int) -> None:
    way = Way(bytes_s, delay_s=0.15)
    assert way.piece_bytes / bytes_s <= 0.03
    assert way.window_bytes / bytes_s >= 0.15 + QUEUE_S


# Real connections


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.create_server((HOST, 0)) as listener:
        yield listener


def connected(line: Relay, listener: socket.socket) -> tuple[socket.socket, socket.socket]:
    near = socket.create_connection(line.listen((HOST, 0), listener.getsockname()), WITHIN_S)
    far, _ = listener.accept()
    far.settimeout(WITHIN_S)
    return near, far


def received(link: socket.socket, size: int) -> bytes:
    got = bytearray()
    while len(got) < size and (data := link.recv(size - len(got))):
        got += data
    return bytes(got)


def test_link_delivers_and_counts_all_bytes_within_its_rate_limit(listener: socket.socket, seed: int) -> None:
    body = random.Random(seed).randbytes(200_000)
    with Relay(bytes_s=400_000, round_trip_s=0.1) as line:
        near, far = connected(line, listener)
        with near, far:
            began = time.monotonic()
            sender = threading.Thread(target=near.sendall, args=(body,))
            sender.start()
            assert received(far, len(body)) == body
            assert time.monotonic() - began >= len(body) / 400_000 + 0.05
            sender.join()
            assert (line.passed_bytes(FORWARD), line.passed_bytes(BACK)) == (len(body), 0)
            assert line.passed_bytes_by_port == {listener.getsockname()[1]: len(body)}


@pytest.mark.slow
def test_saturated_link_does_not_starve_a_second_connection(listener: socket.socket) -> None:
    """It gets through although the first one never stops."""
    with Relay(bytes_s=300_000) as line:
        near, far = connected(line, listener)
        other, there = connected(line, listener)
        done = threading.Event()

        def fill() -> None:
            while not done.is_set():
                near.send(bytes(65536))

        def drain() -> None:
            while far.recv(65536):
                pass

        threads = [threading.Thread(target=each) for each in (fill, drain)]
        for thread in threads:
            thread.start()
        try:
            received_before = line.passed_bytes(FORWARD)
            while line.passed_bytes(FORWARD) < received_before + 100_000:
                time.sleep(0.01)
            other.sendall(bytes(50_000))
            assert len(received(there, 50_000)) == 50_000
        finally:
            done.set()
            threads[0].join()
            near.close()
            threads[1].join()
            for link in (far, other, there):
                link.close()


def test_listen_raises_if_the_address_is_in_use(listener: socket.socket) -> None:
    with Relay() as line, pytest.raises(OSError, match="in use"):
        line.listen(listener.getsockname(), listener.getsockname())
