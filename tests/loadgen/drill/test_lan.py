"""Hosts of a drill's own: they reach each other, and what is unplugged says nothing, not even goodbye."""

import os
import socket
import time
from collections.abc import Iterator
from contextlib import closing

import pytest

from loadgen.drill.lan import Lan, address
from loadgen.drill.links import NotPossible

# They need iproute2, which CI installs only after the fast tests.
pytestmark = pytest.mark.slow


def lan_or_skip(*arguments: object) -> Lan:
    try:
        return Lan(*arguments)
    except NotPossible as error:
        pytest.skip(str(error))


@pytest.fixture
def lan() -> Iterator[Lan]:
    with closing(lan_or_skip()) as made:
        yield made


def own_network() -> str:
    return os.readlink("/proc/thread-self/ns/net")


def test_unplugged_host_cannot_signal_a_connection_close(lan: Lan) -> None:
    lan.plug_in(1)
    lan.plug_in(2)
    with lan.on(1):
        listener = socket.create_server((address(1), 0))
    port = listener.getsockname()[1]
    with lan.on(2):
        visitor = socket.create_connection((address(1), port), timeout=10)
    serving, _ = listener.accept()
    with listener, visitor, serving:
        serving.sendall(b"hello")
        assert visitor.recv(5) == b"hello"
        lan.unplug(1)
        serving.close()
        visitor.settimeout(0.15)
        with pytest.raises(TimeoutError):
            visitor.recv(1)


def test_host_accepts_connections_after_it_is_plugged_in_again(lan: Lan) -> None:
    for _ in range(2):
        lan.plug_in(1)
        with lan.on(1):
            listener = socket.create_server((address(1), 8080))
        with listener, socket.create_connection((address(1), 8080), timeout=10):
            pass
        lan.unplug(1)


def test_closing_the_lan_restores_the_original_network_namespace() -> None:
    before = own_network()
    made = lan_or_skip()
    assert own_network() != before
    made.close()
    made.close()
    assert own_network() == before


def test_remote_site_has_latency_and_can_be_partitioned_and_reconnected() -> None:
    with closing(lan_or_skip({1: "north"}, 0.04)) as lan:
        lan.plug_in(1)
        with lan.on(1):
            listener = socket.create_server((address(1), 0))
        with listener, socket.create_connection(listener.getsockname(), timeout=30) as visitor:
            serving, _ = listener.accept()
            with serving:
                began = time.monotonic()
                serving.sendall(b"1")
                assert visitor.recv(1) == b"1"
                assert time.monotonic() - began >= 0.02
                lan.cut_off("north")
                serving.sendall(b"2")
                visitor.settimeout(0.15)
                with pytest.raises(TimeoutError):
                    visitor.recv(1)
                lan.reconnect("north")
                visitor.settimeout(30)
                assert visitor.recv(1) == b"2"
