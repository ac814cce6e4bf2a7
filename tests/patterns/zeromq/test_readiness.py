"""Readiness: whoever took the news of a socket along must have told, and then nothing is missed.

Asking a socket for its events takes its news as a send or a receive may, but for certain.
"""

import os
import select

import pytest
import zmq

from patterns.zeromq.readiness import Readiness
from patterns.zeromq.sockets import is_readable
from tests.patterns.endpoints import Make, Socket

WITHIN_S = 60.0


@pytest.fixture
def pair(make: Make) -> tuple[Socket, Socket]:
    near, far = make(zmq.PAIR), make(zmq.PAIR)
    near.bind("inproc://pair")
    far.connect("inproc://pair")
    # Of the connection itself there is news too.
    assert not is_readable(near)
    return near, far


def take_the_news(socket: Socket) -> None:
    """Once there is any."""
    assert select.select([socket.getsockopt(zmq.FD)], [], [], WITHIN_S)[0]
    assert is_readable(socket)


def test_is_readable_raises_for_a_closed_socket(pair: tuple[Socket, Socket]) -> None:
    near, _ = pair
    near.close()
    with pytest.raises(zmq.ZMQError, match="non-socket"):
        is_readable(near)


@pytest.mark.parametrize("is_told", [True, False], ids=["told", "not told"])
def test_wait_returns_a_socket_when_a_message_arrives(pair: tuple[Socket, Socket], is_told: bool) -> None:
    near, far = pair
    readiness = Readiness()
    readiness.add(near, is_told=is_told)
    assert readiness.wait(0) == []
    far.send(b"")
    assert readiness.wait(WITHIN_S) == [near]


def test_socket_with_a_consumed_notification_is_found_once_marked_as_used(
    pair: tuple[Socket, Socket],
) -> None:
    near, far = pair
    readiness = Readiness(clock=lambda: 0.0)
    readiness.add(near, is_told=True)
    readiness.wait(0)
    far.send(b"")
    take_the_news(near)
    assert readiness.wait(0) == [], "nobody told"
    readiness.used(near)
    assert readiness.wait(0) == [near]
    readiness.used(near)
    readiness.seen_empty(near)
    assert readiness.wait(0) == []


def test_unreported_socket_use_delays_readiness_by_one_second(pair: tuple[Socket, Socket]) -> None:
    near, far = pair
    now_s = 100.0
    readiness = Readiness(clock=lambda: now_s)
    readiness.add(near, is_told=True)
    readiness.wait(0)
    far.send(b"")
    take_the_news(near)
    now_s += 0.9
    assert readiness.wait(0) == []
    now_s += 0.2
    assert readiness.wait(0) == [near]


def test_wait_returns_all_readable_sockets_in_one_call(make: Make) -> None:
    readiness = Readiness()
    pairs = []
    for number in range(300):
        near, far = make(zmq.PAIR), make(zmq.PAIR)
        near.bind(f"inproc://pair-{number}")
        far.connect(f"inproc://pair-{number}")
        readiness.add(near, is_told=True)
        pairs.append((near, far))
    readiness.wait(0)
    for _, far in pairs:
        far.send(b"")
    assert len(readiness.wait(WITHIN_S)) == len(pairs)
    readiness.close()


def test_a_forked_process_leaves_the_parents_sockets_watched(
    pair: tuple[Socket, Socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    near, far = pair
    readiness = Readiness()
    readiness.add(near, is_told=True)
    parent = os.getpid()
    monkeypatch.setattr(os, "getpid", lambda: parent + 1)
    readiness.remove(near)
    far.send(b"")
    assert readiness._epoll.poll(WITHIN_S), "it is the parent's as well"


def test_socket_without_use_reports_is_checked_on_every_wait(pair: tuple[Socket, Socket]) -> None:
    near, far = pair
    readiness = Readiness()
    readiness.add(near)
    far.send(b"")
    take_the_news(near)
    assert [readiness.wait(0) for _ in range(3)] == [[near]] * 3
    near.recv()
    assert readiness.wait(0) == []


def test_message_received_before_the_socket_was_added_is_detected(pair: tuple[Socket, Socket]) -> None:
    near, far = pair
    far.send(b"")
    take_the_news(near)
    readiness = Readiness()
    readiness.add(near, is_told=True)
    assert readiness.wait(0) == [near]


def test_removed_socket_is_not_returned_even_if_marked_as_used(pair: tuple[Socket, Socket]) -> None:
    near, far = pair
    readiness = Readiness()
    readiness.add(near, is_told=True)
    far.send(b"")
    readiness.remove(near)
    readiness.used(near)
    assert readiness.wait(0) == []


def test_file_descriptor_is_returned_for_as_long_as_it_is_readable() -> None:
    reading, writing = os.pipe()
    readiness = Readiness()
    readiness.add(reading)
    assert readiness.wait(0) == []
    os.write(writing, b"x")
    assert [readiness.wait(WITHIN_S) for _ in range(2)] == [[reading]] * 2
    readiness.remove(reading)
    os.close(reading)
    os.close(writing)
