"""A proxy between the sockets of a visitor and an upstream, without a cluster."""

import asyncio
import socket
from contextlib import ExitStack, asynccontextmanager, closing
from random import Random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from dws.primitives.cache import Cache
from dws.protocol.limits import KIB, MIB
from dws.routing.table import Backend
from dws.tenancy.records import Domain, Proxy, ProxyUpstream
from dws.tenancy.upstreams import parse_upstream
from dws.web.proxy.connection import Dialer
from dws.web.proxy.memory import AppMemory
from dws.web.proxy.proxies import Proxies
from dws.web.proxy.translate import AppRoute
from dws.web.server.connection import Connection, HttpService
from dws.web.server.server import run_loop
from dws.web.server.trusted_proxies import TrustedProxies
from tests.tenancy.test_config import config_of
from tests.web.proxy.test_relay import CHUNKED, OK, SWITCH, Upstream

END = b"\r\n\r\n"
UPGRADE = b"GET / HTTP/1.1\r\nHost: a.test\r\nConnection: Upgrade\r\nUpgrade: tcp" + END


class Gateway:
    """An application that gives each request to one proxy, with the present `route` and `user`."""

    def __init__(self, upstream):
        link, dialer = SimpleNamespace(cache=Cache(MIB), keyring=None, host_id=""), Dialer()
        self.proxies = Proxies(link, frozenset(), TrustedProxies([]), AppMemory(MIB), lambda *_: None)
        self.proxies._connector.connect = lambda _, it: dialer.connect(parse_upstream(it.url))
        self.proxy = Proxy("a.test", upstreams=(ProxyUpstream(upstream.url),))
        self.route, self.user = AppRoute(Backend("/", self.proxy), "", "/"), ""
        self.configure()

    def configure(self, **settings):
        proxy = replace(self.proxy, **settings)
        self.proxies.configure(config_of(Domain("a.test", is_for_proxies=True), proxy))
        # Without probes, the upstream gets only the test's requests.
        self.proxies._entry(proxy).relay._upstreams._probe_at.clear()

    async def __rsgi__(self, exchange, _):
        route = replace(self.route, values=self.proxies.announce(exchange, "a.test", "a.test", False))
        exchange.hides_authorization, exchange.user = bool(self.user), self.user
        await self.proxies.serve(exchange, "a.test", route)


@asynccontextmanager
async def visit():
    """Yield a gateway, its upstream, and the reader and the writer of a visitor."""
    loop, (ours, theirs) = asyncio.get_running_loop(), socket.socketpair()
    with ExitStack() as stack:
        upstream = stack.enter_context(closing(await Upstream().start()))
        gateway = Gateway(upstream)
        stack.callback(gateway.proxies.close)
        connection = Connection(HttpService(gateway, loop), ours.fileno(), "192.0.2.7", 5001)
        await loop.connect_accepted_socket(lambda: connection, ours)
        stack.callback(connection.abort)
        reader, writer = await asyncio.open_connection(sock=theirs)
        stack.callback(writer.transport.abort)
        async with asyncio.timeout(30):
            yield gateway, upstream, reader, writer
    await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True)
    await asyncio.sleep(0.002)  # for the transports to close


def test_repeated_headers_do_not_carry_over_anything_else_from_the_earlier_request():
    async def main():
        async with visit() as (gateway, upstream, reader, writer):

            async def forwarded(start="GET /", fields="Authorization: one", body=""):
                writer.write(f"{start} HTTP/1.1\r\nHost: a.test\r\n{fields}\r\n\r\n{body}".encode())
                head, _, answer = await upstream.requests.get()
                answer.write(OK + b"Connection: close\r\nContent-Length: 2\r\n\r\nok")
                await reader.readuntil(END + b"ok")
                return head.decode()

            first = await forwarded()
            assert await forwarded("DELETE /b?c") == first.replace("GET /", "DELETE /b?c")
            assert await forwarded(fields="Authorization: two") == first.replace("one", "two")
            assert "Host: b.test" in await forwarded("GET http://b.test/")
            for body, size in (("1\r\na\r\n", 1), ("2\r\nab\r\n", 2)):
                head = await forwarded("PUT /", "Transfer-Encoding: chunked", f"{body}0\r\n\r\n")
                assert f"Content-Length: {size}\r\n" in head
            plain = gateway.route
            for field in ("vouched", "request_headers"):
                for user in ("ann", "bob"):
                    gateway.route = replace(plain, **{field: {"x-user": user}})
                    assert f"X-User: {user}\r\n" in await forwarded()
            gateway.route = plain
            assert await forwarded() == first
            gateway.configure(request_headers={"x-key": "new"})
            assert "X-Key: new\r\n" in await forwarded()
            for gateway.user in ("ann", "bob"):
                head = await forwarded()
                assert "Authorization" not in head and f"X-Forwarded-User: {gateway.user}\r\n" in head

    run_loop(main())


@pytest.mark.parametrize(
    ("template", "value", "is_private"),
    [("{client_ip}", "192.0.2.7", True), ("{scheme}:{host}", "http:a.test", False)],
)
def test_own_headers_have_placeholders_and_a_personal_response_is_private(template, value, is_private):
    async def main():
        async with visit() as (gateway, upstream, reader, writer):
            gateway.configure(request_headers={"x-in": template}, response_headers={"x-out": template})
            # The second response is invalid, so the visitor gets dws's own page.
            for response in (OK + b"Connection: close\r\nCache-Control: public\r\nContent-Length: 0", b"?"):
                writer.write(b"GET / HTTP/1.1\r\nHost: a.test" + END)
                head, _, answer = await upstream.requests.get()
                answer.write(response + END)
                received = (await reader.readuntil(END)).decode().lower()
                assert f"X-In: {value}\r\n" in head.decode() and f"x-out: {value}\r\n" in received
                assert ("private" in received or "no-store" in received) == (is_private or response == b"?")

    run_loop(main())


@pytest.mark.parametrize("trailer", [b"X-Secret: 1", b"X-Secret:"])
def test_trailer_reaches_no_later_response_on_the_same_upstream_connection(trailer):
    async def main():
        async with visit() as (_, upstream, reader, writer):
            writer.write((b"GET / HTTP/1.1\r\nHost: a.test" + END) * 2)
            its_reader, its_writer = await upstream.answer(CHUNKED + b"0\r\n" + trailer + END)
            await its_reader.readuntil(END)
            its_writer.write(OK + b"Content-Length: 2" + END + b"ok")
            assert b"secret" not in (await reader.readuntil(END + b"ok")).lower()

    run_loop(main())


@pytest.mark.parametrize("stream", ["upload", "download", "events"])
def test_stream_waits_for_a_stalled_receiver_and_then_arrives_in_order(stream, seed):
    async def main():
        async with visit() as (_, upstream, reader, writer):
            writer.write(b"GET / HTTP/1.0\r\nHost: a.test" + END if stream == "events" else UPGRADE)
            head = OK + b"Content-Type: text/event-stream" + END if stream == "events" else SWITCH
            its_reader, its_writer = await upstream.answer(head)
            await reader.readuntil(END)
            sender, receiver = (writer, its_reader) if stream == "upload" else (its_writer, reader)
            for message in (b"one", b"two"):
                sender.write(message)
                assert await receiver.readexactly(3) == message
            block, count = Random(seed).randbytes(250 * KIB), 0
            with pytest.raises(TimeoutError):
                for count in range(1, 256):  # noqa: B007
                    sender.write(block)
                    await asyncio.wait_for(sender.drain(), 0.1)
            sender.write_eof()
            assert await receiver.read() == block * count

    run_loop(main())
