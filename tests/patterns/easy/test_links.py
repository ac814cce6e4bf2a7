"""What comes to a server and makes no sense is dropped, and the server goes on."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import pytest
import zmq

from patterns.easy import (
    AsyncPublisher,
    AsyncService,
    Client,
    FileServer,
    HandlerError,
    JobQueue,
    Lock,
    LockServer,
    Presence,
    PresenceServer,
    Producer,
    Publisher,
    Service,
    Subscriber,
)
from patterns.request_reply import Requester
from tests.patterns.endpoints import ANY_PORT
from tests.support.waiting import until


def test_client_logs_an_endpoint_without_a_listener_and_connects_later(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("patterns.easy.links._NO_LISTENER_LOG_S", 0.1)
    with Service(ANY_PORT) as service:
        pass
    with Client(service.endpoint) as client:
        until(lambda: caplog.messages, "it is logged")
        assert caplog.messages == [f"nothing is listening at {service.endpoint}; waiting"]
        with Service(service.endpoint), pytest.raises(HandlerError, match="available: none"):
            client.call("anything")


def call(server: Service) -> None:
    with Client(server.endpoint) as client, pytest.raises(HandlerError, match="available: none"):
        client.call("anything")


def submit(server: JobQueue) -> None:
    with Producer(server.endpoint) as producer:
        producer.submit("anything")


def enter(server: LockServer) -> None:
    lock = Lock(server.endpoint, "door")
    with lock:
        lock.check()
    lock.close()


def publish(server: Publisher) -> None:
    with Subscriber(server.endpoint) as subscriber:
        server.publish("gold", 1)
        assert subscriber.get(60).value == 1


def look(server: PresenceServer) -> None:
    with Presence(server.endpoint, "ada") as presence:
        assert presence.get(60).name == "ada"


@pytest.mark.parametrize(
    ("make", "use", "last"),
    [
        (Service, call, b"h"),
        (JobQueue, submit, b"x"),
        (partial(LockServer, lease_s=3), enter, b""),
        (Publisher, publish, b"c"),
        (PresenceServer, look, b"c"),
    ],
)
def test_server_keeps_working_after_malformed_requests(
    make: Callable[[str], AbstractContextManager[Any]],
    use: Callable[[Any], None],
    last: bytes,
    sockets: Callable[..., zmq.Socket[bytes]],
) -> None:
    with make(ANY_PORT) as server:
        stranger = sockets(zmq.DEALER, connect=server.endpoint)
        requester: Requester[None] = Requester(1)
        for rest in (b"", b"\0" * 40, b"\xff", b"\xff" * 40):
            for kind in range(256):
                stranger.send(bytes([kind]) + rest)
                stranger.send(requester.request(bytes([kind]) + rest, None, 0)[1])
        # This one is always answered, after all that came before it.
        last_id, frame = requester.request(last, None, 0)
        stranger.send(frame)
        while (answer := requester.receive(stranger.recv())) is None or answer[0] != last_id:
            pass
        use(server)
    # Its end would raise what had ended it before.


@pytest.mark.parametrize(
    "make",
    [Service, AsyncService, partial(FileServer, directory="."), JobQueue, Publisher, AsyncPublisher,
     LockServer, PresenceServer],
)  # fmt: skip
def test_server_without_a_key_refuses_an_address_that_other_hosts_can_reach(make) -> None:
    for host in ("*", "0.0.0.0", "[::]", "192.0.2.1", "eth0", "127.0.0.1.example.test"):
        with pytest.raises(ValueError, match="pass accept_strangers=True"):
            make(f"tcp://{host}:5555")


def test_server_needs_no_consent_on_loopback_or_with_a_key() -> None:
    for host in ("127.0.0.2", "[::1]", "[::ffff:127.0.0.1]", "lo"):
        assert Service(f"tcp://{host}:5555").endpoint == f"tcp://{host}:5555"
    for options in ({"key": "k" * 32}, {"accept_strangers": True}):
        assert JobQueue("tcp://*:5555", **options).endpoint == "tcp://*:5555"
