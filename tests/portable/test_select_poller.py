"""The replacement for epoll, while another thread changes its descriptors."""

import select
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from patterns.zeromq.portable import READABLE, SelectPoller
from tests.support.waiting import until


@pytest.mark.parametrize("has_poll", [True, False])
def test_change_of_descriptors_ends_a_poll(has_poll, monkeypatch):
    if not has_poll:
        monkeypatch.delattr(select, "poll")
    reader, writer = socket.socketpair()
    with reader, writer, closing(SelectPoller()) as poller, ThreadPoolExecutor(1) as pool:
        polling = pool.submit(poller.poll, 240)
        until(lambda: poller._is_polling, "the poll")
        poller.register(reader.fileno())
        assert polling.result(120) == []
        writer.send(b"x")
        assert poller.poll(120) == [(reader.fileno(), READABLE)]
        poller.unregister(reader.fileno())
        assert poller.poll(0) == []
