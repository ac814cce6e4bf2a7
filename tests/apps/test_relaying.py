"""The worker of `dws serve proxy`, between a visitor without a socket and an upstream that the test plays."""

import socket
from contextlib import ExitStack

import pytest

from dws.apps.relaying import RelayLoop
from dws.tenancy.upstreams import parse_upstream
from tests.apps.exchanges import Visitor, request
from tests.support.waiting import WITHIN_S, until


class Proxy:
    def __init__(self, stack):
        self.stack, self.listener = stack, stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.listener.settimeout(WITHIN_S)
        self.loop = RelayLoop(parse_upstream(f"127.0.0.1:{self.listener.getsockname()[1]}"), WITHIN_S, "shop")
        self.loop.start()
        stack.callback(self.loop.stop)

    def visit(self, method="GET", body=b"", **fields):
        visitor = Visitor(request(method, **fields), body)
        self.stack.callback(visitor.exchange.leave)
        self.loop.begin(visitor.exchange)
        return visitor

    def answer(self, response):
        """Answer the next request, and return its connection and its bytes. A probe sends none."""
        while not (data := (peer := self.stack.enter_context(self.listener.accept()[0])).recv(65536)):
            pass
        peer.sendall(response)
        return peer, data


@pytest.fixture
def proxy():
    with ExitStack() as stack:
        yield Proxy(stack)


def test_request_and_response_pass_through_the_worker(proxy):
    visitor = proxy.visit("POST", b"form", target="/shop/%E9?")
    _, received = proxy.answer(b"HTTP/1.1 201 OK\r\nContent-Length: 2\r\n\r\nok")
    assert received.startswith(b"POST /shop/%E9? HTTP/1.1\r\n") and received.endswith(b"\r\n\r\nform")
    until(lambda: (visitor.status, b"".join(visitor.parts)) == (201, b"ok"), "the response")


def test_upgraded_connection_carries_plain_bytes_until_the_worker_is_drained(proxy):
    visitor = proxy.visit(websocket=True, upgrade="tcp")
    peer, _ = proxy.answer(b"HTTP/1.1 101 OK\r\nUpgrade: tcp\r\nConnection: Upgrade\r\n\r\n\xffdown")
    until(lambda: b"".join(visitor.parts) == b"\xffdown", "the upstream's bytes")
    assert (visitor.status, visitor.headers["upgrade"]) == (101, "tcp")
    visitor.exchange.feed(b"up", more=True)
    assert peer.recv(2) == b"up"
    visitor.exchange.drain()
    assert peer.recv(1) == b""
    until(lambda: visitor.exchange.ended, "the end of the response")


def test_broken_response_gives_502_and_one_log_line(proxy, caplog):
    visitor = proxy.visit("POST", query="secret")
    proxy.answer(b"SSH\r\n\r\n")
    assert until(lambda: visitor.status, "the response") == 502
    [line] = caplog.text.splitlines()
    assert "not valid HTTP" in line and "secret" not in line


def test_worker_gives_a_request_back_and_reports_trouble_if_its_upstream_is_down(proxy):
    assert proxy.loop.trouble() == ""
    proxy.listener.shutdown(socket.SHUT_RDWR)
    visitor = proxy.visit("POST", b"form")
    until(lambda: visitor.exchange.is_refused, "the refusal")
    assert "is down: cannot connect" in proxy.loop.trouble()
