"""The ports that tests give to their servers."""

import runpy
import socket

from tests.support import ports
from tests.support.ports import BLOCK_PORTS, free_port, free_ports


def test_two_allocators_never_return_the_same_port() -> None:
    other = runpy.run_path(ports.__file__)["free_port"]
    assert {free_port() for _ in range(BLOCK_PORTS)}.isdisjoint(other() for _ in range(BLOCK_PORTS))


def test_a_port_that_is_not_bound_yet_is_not_returned_again_soon() -> None:
    assert len({free_port() for _ in range(50)}) == 50


def test_ranges_are_consecutive_and_skip_a_port_in_use() -> None:
    taken = free_port()
    with socket.create_server(("127.0.0.2", taken)):
        for found in (free_ports(7) for _ in range(BLOCK_PORTS)):
            assert found == list(range(found[0], found[0] + 7))
            assert taken not in found
