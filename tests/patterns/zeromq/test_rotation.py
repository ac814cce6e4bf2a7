"""Sockets whose CURVE key changes: they keep their connection, and use the new key for the next one."""

from collections.abc import Iterator
from contextlib import closing

import pytest
import zmq

from patterns.request_reply import Requester
from patterns.zeromq.calls import Calls
from patterns.zeromq.curve import KeyPair, listen
from patterns.zeromq.rotation import RekeyingMonitor, Rotating
from patterns.zeromq.sockets import make_socket
from patterns.zeromq.zap import ZapHandler
from tests.support.mismatched_peer import refuse_once
from tests.support.ports import free_port
from tests.support.waiting import until

SERVER, OLD, NEW = (KeyPair.of(bytes([number]) * 32) for number in range(1, 4))


class Server:
    """A listening socket that accepts one key."""

    def __init__(self, kind: int, key: KeyPair, endpoint: str = "tcp://127.0.0.1:*") -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._zap = ZapHandler(self._context, lambda _, public, __: "node" if public == key.public else "")
        self._socket = make_socket(
            self._context, kind, frame_max_bytes=1000, secure=lambda socket: listen(socket, SERVER, "port")
        )
        if kind == zmq.SUB:
            self._socket.subscribe(b"")
        self._socket.bind(endpoint)
        self.endpoint = self._socket.getsockopt_string(zmq.LAST_ENDPOINT)

    def receive(self) -> list[bytes]:
        self._zap.drain(10)
        return self._socket.recv_multipart() if self._socket.poll(0) else []

    def close(self) -> None:
        self._socket.close(0)
        self._zap.close()
        self._context.term()


class Network:
    def __init__(self) -> None:
        self.key = OLD
        self.secure = Rotating(SERVER.public, lambda: self.key)
        self.servers: list[Server] = []

    def start(self, kind: int) -> str:
        self.servers.append(Server(kind, self.key))
        return self.servers[-1].endpoint

    def restart(self, kind: int) -> None:
        """Replace the last server with one that accepts only the current key."""
        previous = self.servers.pop()
        previous.close()
        self.servers.append(Server(kind, self.key, previous.endpoint))


@pytest.fixture
def network() -> Iterator[Network]:
    made = Network()
    yield made
    for server in made.servers:
        server.close()


@pytest.mark.parametrize(("kind", "peer_kind"), [(zmq.PUSH, zmq.PULL), (zmq.PUB, zmq.SUB)])
@pytest.mark.parametrize("is_refused_first", [False, True])
def test_a_lost_connection_is_made_again_with_the_new_key(
    context: "zmq.Context[zmq.Socket[bytes]]", network: Network, kind: int, peer_kind: int,
    is_refused_first: bool,
) -> None:  # fmt: skip
    endpoint = network.start(peer_kind)
    with make_socket(context, kind, frame_max_bytes=1000, hwm=0, secure=network.secure) as socket:
        monitor = RekeyingMonitor(socket, network.secure)
        socket.connect(endpoint)

        def is_delivered() -> bool:
            monitor.drain()
            if monitor.rekey():
                socket.disconnect(endpoint)
                socket.connect(endpoint)
            socket.send(b"message", zmq.NOBLOCK)
            return bool(network.servers[0].receive())

        until(is_delivered, "a message with the old key")
        network.key = NEW
        network.restart(peer_kind)
        if is_refused_first:
            network.key = OLD
            until(lambda: False in monitor.drain(), "the connection is lost")
            assert not monitor.rekey()
            network.key = NEW
        until(is_delivered, "a message with the new key")
        monitor.close()


def test_calls_keep_a_connection_until_it_is_lost(
    context: "zmq.Context[zmq.Socket[bytes]]", network: Network
) -> None:
    endpoint = network.start(zmq.ROUTER)
    polled: set[zmq.Socket[bytes]] = set()
    calls: Calls[None] = Calls(
        context, Requester(1), lambda socket, added: (polled.add if added else polled.remove)(socket),
        frame_max_bytes=1000, secure=network.secure,
    )  # fmt: skip

    def peer_of(body: bytes) -> bytes:
        """Send requests until one arrives, and return the identity of its connection."""

        def arrived() -> bytes:
            calls.call(endpoint, body, None, 1e9)
            for socket in list(polled):
                assert calls.receive(socket) is None
            while frames := network.servers[0].receive():
                if frames[1].endswith(body):
                    return frames[0]
            return b""

        return until(arrived, f"{body!r} arrives")

    first = peer_of(b"before the rotation")
    network.key = NEW
    assert peer_of(b"after the rotation") == first
    network.restart(zmq.ROUTER)
    assert peer_of(b"after the restart")
    calls.close()
    assert not polled


def test_calls_reach_a_server_that_had_other_security_settings_before_its_restart(
    context: "zmq.Context[zmq.Socket[bytes]]", network: Network
) -> None:
    endpoint = f"tcp://127.0.0.1:{(port := free_port())}"
    calls: Calls[None] = Calls(
        context, Requester(1), lambda *_: None, frame_max_bytes=1000, secure=network.secure
    )

    def arrives() -> bool:
        calls.drain_monitors()
        calls.call(endpoint, b"request", None, 1e9)
        return bool(network.servers[0].receive())

    with closing(calls):
        calls.link(endpoint)
        refuse_once(port)
        network.servers.append(Server(zmq.ROUTER, network.key, endpoint))
        until(arrives, "a request arrives")
