"""Sockets with keys: who gets in, and how whoever does not can find out why."""

from collections.abc import Callable, Iterator
from threading import Event, Thread
from typing import Any

import pytest
import zmq
from zmq.utils import z85

from patterns.zeromq.curve import KeyPair, dial, listen
from patterns.zeromq.handshake import Handshake, look, mechanism
from patterns.zeromq.sockets import make_socket
from patterns.zeromq.zap import NOBODY, ZapHandler, answered

Context = zmq.Context[zmq.Socket[bytes]]

SERVER, KNOWN, UNKNOWN, OTHER = (KeyPair.of(bytes([number]) * 32) for number in range(1, 5))
WITHIN_S = 30.0


def ask(pair: KeyPair, mechanism: bytes = b"CURVE") -> list[bytes]:
    """The frames of libzmq's question."""
    keys = [z85.decode(pair.public)] if mechanism == b"CURVE" else []
    return [b"1.0", b"7", b"port", b"192.0.2.1", b"", mechanism, *keys]


def test_a_peer_is_admitted_by_its_key() -> None:
    asked = []

    def admit(domain: str, public: bytes, address: str) -> str:
        asked.append((domain, public, address))
        return "ann" if public == KNOWN.public else ""

    assert answered(ask(KNOWN), admit) == [b"1.0", b"7", b"200", b"", b"ann", b""]
    assert answered(ask(UNKNOWN), admit)[2:5] == [b"000", b"", b""]
    assert answered(ask(NOBODY), admit)[2] == b"400", "whom the application is not asked about"
    assert answered(ask(KNOWN, b"NULL"), admit)[2] == b"000"
    assert asked == [("port", KNOWN.public, "192.0.2.1"), ("port", UNKNOWN.public, "192.0.2.1")]


@pytest.fixture
def admitted() -> set[bytes]:
    return {KNOWN.public}


@pytest.fixture
def port(admitted: set[bytes]) -> Iterator[int]:
    """Of a server with keys, whose handler runs in a thread. It sends back whose each message is."""
    bound: list[int] = []
    up, over = Event(), Event()

    def run() -> None:
        with zmq.Context() as context:
            zap = ZapHandler(context, lambda _, public, __: "ann" if public in admitted else "")
            router = make_socket(
                context, zmq.ROUTER, frame_max_bytes=1000, secure=lambda one: listen(one, SERVER, "port")
            )
            bound.append(router.bind_to_random_port("tcp://127.0.0.1"))
            up.set()
            while not over.is_set():
                for ready in zmq.select([zap.socket, router], [], [], 0.01)[0]:
                    if ready is router:
                        peer, frame = router.recv(), router.recv(copy=False)
                        router.send_multipart([peer, frame.get("User-Id").encode()])
                    else:
                        zap.drain(10)
            router.close(0)
            zap.close()

    thread = Thread(target=run)
    thread.start()
    assert up.wait(WITHIN_S)
    yield bound[0]
    over.set()
    thread.join()


@pytest.fixture
def dealer(context: Context) -> Iterator[Callable[..., Any]]:
    made = []

    def make_one(port: int, pair: KeyPair) -> Any:
        made.append(
            make_socket(
                context,
                zmq.DEALER,
                frame_max_bytes=1000,
                secure=lambda socket: dial(socket, SERVER.public, pair),
            )
        )
        made[-1].connect(f"tcp://127.0.0.1:{port}")
        return made[-1]

    yield make_one
    for socket in made:
        socket.close(0)


def test_message_carries_the_user_id_of_its_sender(port: int, dealer: Callable[..., Any]) -> None:
    known = dealer(port, KNOWN)
    known.send(b"who am I?")
    assert known.poll(WITHIN_S * 1000) and known.recv() == b"ann"


def test_refused_client_reconnects_once_its_key_is_admitted(
    port: int, dealer: Callable[..., Any], admitted: set[bytes]
) -> None:
    late = dealer(port, UNKNOWN)
    late.send(b"now?")
    known = dealer(port, KNOWN)
    known.send(b"who am I?")
    assert known.poll(WITHIN_S * 1000)
    assert not late.poll(0)
    admitted.add(UNKNOWN.public)
    assert late.poll(WITHIN_S * 1000) and late.recv() == b"ann"


def test_handshake_fails_without_a_zap_handler(context: Context, dealer: Callable[..., Any]) -> None:
    router = make_socket(
        context, zmq.ROUTER, frame_max_bytes=1000, secure=lambda socket: listen(socket, SERVER, "port")
    )
    port = router.bind_to_random_port("tcp://127.0.0.1")
    monitor = router.get_monitor_socket(
        zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_DISCONNECTED
    )
    dealer(port, KNOWN).send(b"let me in")
    assert monitor.poll(WITHIN_S * 1000)
    assert int.from_bytes(monitor.recv_multipart()[0][:2], "little") != zmq.EVENT_HANDSHAKE_SUCCEEDED
    router.disable_monitor()
    monitor.close(0)
    router.close(0)


@pytest.mark.parametrize("is_keyed", [True, False])
def test_client_sends_nothing_to_a_server_without_the_expected_key(context: Context, is_keyed: bool) -> None:
    """Whatever address a node is told, it talks to none but nodes of its cluster."""
    zap = ZapHandler(context, lambda *_: "anybody")
    secure = (lambda socket: listen(socket, OTHER, "port")) if is_keyed else None
    router = make_socket(context, zmq.ROUTER, frame_max_bytes=1000, secure=secure)
    port = router.bind_to_random_port("tcp://127.0.0.1")
    asking = make_socket(
        context, zmq.DEALER, frame_max_bytes=1000, secure=lambda one: dial(one, SERVER.public, KNOWN)
    )
    # Before it connects: to a server without keys it tries only once.
    monitor = asking.get_monitor_socket(zmq.EVENT_DISCONNECTED)
    asking.connect(f"tcp://127.0.0.1:{port}")
    asking.send(b"a page, please", zmq.NOBLOCK)
    assert monitor.poll(WITHIN_S * 1000)
    assert not router.poll(0) and not zap.socket.poll(0)
    asking.disable_monitor()
    for socket in (monitor, asking, router):
        socket.close(0)
    zap.close()


def seen(port: int, server: KeyPair = SERVER, own: KeyPair | None = KNOWN) -> Handshake:
    secure = None if own is None else lambda socket: dial(socket, server.public, own)
    return look("127.0.0.1", port, server.public, secure, WITHIN_S)


def test_handshake_probe_reports_why_a_server_refuses(port: int) -> None:
    assert seen(port) is Handshake.GOOD
    assert seen(port, own=UNKNOWN) is Handshake.UNKNOWN_KEY
    assert seen(port, server=OTHER) is Handshake.OTHER_SERVER
    assert seen(port, own=None) is Handshake.WANTS_KEY


def test_handshake_probe_detects_a_server_without_keys(context: Context) -> None:
    router = make_socket(context, zmq.ROUTER, frame_max_bytes=1000)
    port = router.bind_to_random_port("tcp://127.0.0.1")
    assert seen(port, own=None) is Handshake.GOOD
    assert seen(port) is Handshake.HAS_NO_KEYS
    router.unbind(f"tcp://127.0.0.1:{port}")
    router.close(0)


def test_handshake_probe_reports_a_closed_port_as_silent(context: Context) -> None:
    socket = context.socket(zmq.REP)
    port = socket.bind_to_random_port("tcp://127.0.0.1")
    endpoint = f"tcp://127.0.0.1:{port}"
    socket.unbind(endpoint)
    socket.close(0)
    assert look("127.0.0.1", port, b"", None, 0.2) is Handshake.SILENT


@pytest.mark.parametrize("greeting", [b"", b"HTTP/1.1 400 Bad Request\r\n" + bytes(60), bytes(64)])
def test_invalid_greeting_has_no_security_mechanism(greeting: bytes) -> None:
    assert mechanism(greeting) == ""
