"""Connections to host names whose DNS answer is late, missing or changed."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from math import inf

import pytest
import zmq

from patterns.address import Address
from patterns.easy import Client, Service
from patterns.request_reply import Requester
from patterns.zeromq import endpoints, resolver
from patterns.zeromq.calls import Calls
from patterns.zeromq.sockets import make_socket
from tests.support.ipv6 import needs_ipv6
from tests.support.name_server import NameServer, dns_fixture  # noqa: F401
from tests.support.ports import free_port
from tests.support.waiting import WITHIN_S, until

OLD, NEW = "127.0.0.1", "127.0.0.2"
Listen = Callable[..., zmq.Socket]


@pytest.fixture
def port() -> int:
    return free_port()


@pytest.fixture
def listen(context: zmq.Context, port: int) -> Iterator[Listen]:
    def bound(address: str, kind: int = zmq.ROUTER) -> zmq.Socket:
        socket = sockets.enter_context(make_socket(context, kind, frame_max_bytes=1000))
        socket.rcvtimeo = int(WITHIN_S * 1000)
        endpoints.bind(socket, Address(address, port).endpoint)
        return socket

    with ExitStack() as sockets:
        yield bound


@pytest.fixture
def calls(context: zmq.Context, dns: NameServer) -> Iterator[Calls]:
    with closing(Calls(context, Requester(0), lambda *_: None, frame_max_bytes=1000)) as made:
        yield made


def test_name_with_both_families_resolves_to_ipv4(dns: NameServer) -> None:
    dns.records["a.test"] = ["2001:db8::1", "192.0.2.1"]
    assert resolver.addresses_of("a.test") == ["192.0.2.1"]


def test_silent_name_delays_no_other_name(dns: NameServer, calls: Calls, port: int) -> None:
    dns.silent.add("silent.test")
    dns.records["a.test"] = [OLD]
    calls.call(f"tcp://silent.test:{port}", b"", None, inf)
    until(
        lambda: calls.link(f"tcp://a.test:{port}").last_endpoint == f"tcp://{OLD}:{port}".encode(), "a.test"
    )
    with pytest.raises(OSError, match=r"cannot resolve silent\.test: the name server has not answered"):
        resolver.known_addresses("silent.test", 0.0)


@pytest.mark.parametrize("is_silent", [True, False])
def test_last_answer_outlasts_a_dns_failure(
    dns: NameServer, calls: Calls, listen: Listen, port: int, is_silent: bool
) -> None:
    dns.records["a.test"] = [OLD]
    resolver.known_addresses("a.test", WITHIN_S)
    (dns.silent.add if is_silent else dns.records.pop)("a.test")
    until(lambda: resolver.known_addresses("a.test") and "a.test" in dns.unanswered, "a lookup fails")
    calls.call(f"tcp://a.test:{port}", b"", None, inf, b"data")
    assert listen(OLD).recv_multipart()[-1] == b"data"


@pytest.mark.parametrize("address", [OLD, pytest.param("::1", marks=needs_ipv6)])
def test_requests_wait_for_the_first_answer(
    dns: NameServer, calls: Calls, listen: Listen, port: int, address: str
) -> None:
    server, dealer = listen(address), calls.link(f"tcp://a.test:{port}")
    for data in (b"1", b"2"):
        calls.call(f"tcp://a.test:{port}", b"", None, inf, data)
    dns.records["a.test"] = [address]
    assert dealer.poll(WITHIN_S * 1000), "the answer wakes the event loop"
    assert calls.receive(dealer) is None
    assert [server.recv_multipart()[-1] for _ in range(2)] == [b"1", b"2"]
    assert not calls.counters


@pytest.mark.parametrize(("answer", "reached"), [([NEW], NEW), ([NEW, OLD], OLD)])
def test_idle_connection_moves_once_its_address_has_left_the_answer(
    dns: NameServer, calls: Calls, listen: Listen, port: int, answer: list[str], reached: str
) -> None:
    dns.records["a.test"] = [OLD]
    resolver.known_addresses("a.test", WITHIN_S)
    dealer = calls.link(f"tcp://a.test:{port}")
    dns.records["a.test"] = answer
    until(lambda: calls.has_alternative(dealer), "the new answer")
    calls.call(f"tcp://a.test:{port}", b"", None, inf, b"data")
    assert listen(reached).recv_multipart()[-1] == b"data"


def test_publisher_reaches_both_hosts_after_they_swap_addresses(
    dns: NameServer, context: zmq.Context, listen: Listen, port: int
) -> None:
    with make_socket(context, zmq.PUB, frame_max_bytes=1000) as publisher:
        with closing(endpoints.Dialer(publisher, f"tcp://a.test:{port}", f"tcp://b.test:{port}")) as dialer:
            for name, address in (("a.test", OLD), ("b.test", NEW), ("a.test", NEW), ("b.test", OLD)):
                dns.records[name] = [address]
                until(dialer.follow, f"{name} is at {address}")
        for address in (OLD, NEW):
            subscriber = listen(address, zmq.SUB)
            subscriber.subscribe(b"")
            until(lambda it=subscriber: publisher.send(b"beat") or it.poll(10), f"a message at {address}")


def test_client_waits_for_a_name_and_follows_its_service(dns: NameServer, port: int) -> None:
    def where() -> str:
        return dns.records["a.test"][0]

    with ThreadPoolExecutor() as pool, Client(f"tcp://a.test:{port}") as client:
        for address in (OLD, NEW):
            service = Service(f"tcp://{address}:{port}")
            service.method(where)
            with service:
                call = pool.submit(client.call, "where")
                until(lambda: "a.test" in dns.unanswered, "the first lookup fails")
                dns.records["a.test"] = [address]
                assert call.result() == address
    assert not resolver.resolve("a.test").followers, "a closed client causes no more lookups"


@pytest.mark.parametrize("endpoint", ["tcp://*:1", "tcp://a b:1", "tcp://a.test:*", "tcp://a.test"])
def test_invalid_endpoint_is_rejected_at_once(calls: Calls, endpoint: str) -> None:
    with pytest.raises(zmq.ZMQError):
        calls.link(endpoint)
