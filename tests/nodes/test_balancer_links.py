"""A web server's connections to its balancers, over real sockets: one for each address of a name."""

import socket
from collections.abc import Callable, Iterator
from contextlib import closing
from random import Random
from typing import Any

import pytest
import zmq

from dws.nodes.balancer_links import BalancerLinks
from dws.protocol.limits import FRAME_MAX_BYTES
from dws.runtime.endpoints import BEATS_OFFSET, SERVERS_OFFSET
from dws.webserver.events import BalancerAdded, BalancerUp
from patterns.request_reply import Requester
from patterns.zeromq.calls import Calls
from patterns.zeromq.reactor import Reactor
from patterns.zeromq.sockets import make_socket
from tests.support.mismatched_peer import refuse_once
from tests.support.name_server import reset_resolver
from tests.support.ports import free_ports
from tests.support.waiting import until

FIRST, SECOND, THIRD, FOURTH = (f"127.0.0.{number}" for number in range(2, 6))


class Links:
    """Those of one web server, to balancers that share the name localhost. All listen to one port."""

    def __init__(self) -> None:
        self.addresses = [FIRST]
        self.events: list[Any] = []
        self._now = 0.0
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._bound = [self._socket(zmq.ROUTER) for _ in range(3)]
        port = self._bound[0].bind_to_random_port(f"tcp://{FIRST}")
        for address, router in zip((SECOND, THIRD), self._bound[1:], strict=True):
            router.bind(f"tcp://{address}:{port}")
        self.port = port - 1
        self._reactor = Reactor(lambda: None, lambda now: None, longest_wait_s=0.01)
        self._beats = self._socket(zmq.PUB)
        self._calls: Calls[Any] = Calls(
            self._context, Requester(Random(1).getrandbits(63)), self._called, frame_max_bytes=FRAME_MAX_BYTES
        )
        self.links = BalancerLinks(
            [f"tcp://localhost:{self.port}"], self._calls, self._beats, self._reactor, None,
            self.events.append,
        )  # fmt: skip

    def _socket(self, kind: int) -> "zmq.Socket[bytes]":
        return make_socket(self._context, kind, frame_max_bytes=FRAME_MAX_BYTES)

    def _called(self, socket: "zmq.Socket[bytes]", added: bool) -> None:
        """Nobody answers here."""

    def until(self, *events: Any) -> None:
        """Time passes until these have happened, in any order."""

        def happened() -> bool:
            self._now += 1.0
            self.links.look_up(self._now)
            self._reactor.run_once()
            return all(event in self.events for event in events)

        until(happened, f"{events}")

    def ask(self, number: int) -> None:
        self._calls.call(self.links.endpoint(number), b"hello", None, 1e9)

    def bind(self, address: str) -> "zmq.Socket[bytes]":
        """A balancer starts there."""
        self._bound.append(self._socket(zmq.ROUTER))
        self._bound[-1].bind(f"tcp://{address}:{self.port + 1}")
        return self._bound[-1]

    def places(self, count: int) -> list[str]:
        return [self.links.endpoint(number) for number in range(count)]

    def close(self) -> None:
        self.links.close()
        self._calls.close()
        self._reactor.close()
        for each in (self._beats, *self._bound):
            each.close(0)
        self._context.term()


@pytest.fixture
def links(monkeypatch: pytest.MonkeyPatch) -> Iterator[Links]:
    reset_resolver(monkeypatch)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: [])
    made = Links()
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda *_: [(2, 1, 6, "", (address, 0)) for address in made.addresses]
    )
    yield made
    made.close()


def test_node_connects_to_every_address_of_a_balancer_host_name(links: Links) -> None:
    links.addresses = [FIRST, SECOND]
    links.until(BalancerAdded(), BalancerUp(0), BalancerUp(1))
    assert links.places(2) == [f"tcp://{address}:{links.port + 1}" for address in (FIRST, SECOND)]


def test_new_balancer_address_reuses_the_link_of_a_removed_address(links: Links) -> None:
    links.addresses = [FIRST, SECOND]
    links.until(BalancerAdded(), BalancerUp(0), BalancerUp(1))
    links.events.clear()
    links.addresses = [SECOND, THIRD]
    links.until(BalancerUp(0))
    assert links.places(2) == [f"tcp://{address}:{links.port + 1}" for address in (THIRD, SECOND)]
    assert BalancerAdded() not in links.events


def test_messages_are_not_queued_for_a_disconnected_balancer(links: Links) -> None:
    links.addresses = [FIRST, FOURTH]
    links.until(BalancerAdded())
    for _ in range(100):
        links.ask(1)
    balancer = links.bind(FOURTH)
    links.until(BalancerUp(1))
    links.ask(1)
    until(lambda: balancer.poll(10), "what is said when it is there")
    balancer.recv_multipart()
    assert not balancer.poll(0)


def test_host_name_with_one_address_is_kept_in_the_endpoint(links: Links) -> None:
    for _ in range(3):
        links.until()
    assert links.places(1) == [f"tcp://localhost:{links.port + 1}"]
    assert not links.events


@pytest.mark.parametrize("refused", [[SERVERS_OFFSET], [BEATS_OFFSET], [SERVERS_OFFSET, BEATS_OFFSET]])
def test_node_connects_to_a_balancer_that_had_other_security_settings_before_its_restart(
    refused: list[int], context: "zmq.Context[zmq.Socket[bytes]]", sockets: Callable[..., "zmq.Socket[bytes]"]
) -> None:
    port, *_ = free_ports(1 + BEATS_OFFSET)
    balancer, beats, events = f"tcp://127.0.0.1:{port}", sockets(zmq.PUB), []
    with (
        closing(Reactor(lambda: None, lambda now: None, longest_wait_s=0.01)) as reactor,
        closing(Calls(context, Requester(1), lambda *_: None, frame_max_bytes=FRAME_MAX_BYTES)) as calls,
        closing(BalancerLinks([balancer], calls, beats, reactor, None, events.append)) as links,
    ):
        for offset in refused:
            refuse_once(port + offset)
        sockets(zmq.ROUTER, bind=f"tcp://127.0.0.1:{port + SERVERS_OFFSET}")
        heard = sockets(zmq.SUB, bind=f"tcp://127.0.0.1:{port + BEATS_OFFSET}", SUBSCRIBE=b"")

        def is_connected() -> bool:
            reactor.run_once()
            links.silent(0)
            beats.send(b"heartbeat")
            return bool(heard.poll(0)) and BalancerUp(0) in events

        until(is_connected, "requests and heartbeats reach the balancer")
