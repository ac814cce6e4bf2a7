"""The released ASGI proxy, between a visitor without a socket and an upstream that each test plays."""

import gzip
import socket
import ssl
import struct
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import pytest
from websockets.frames import Close, Frame, Opcode
from websockets.utils import accept_key

from dws.apps.asgi import Asgi
from dws.apps.exchange import ROOM_BYTES
from dws.compatibility.asgi_proxy import client, http_relay
from dws.compatibility.asgi_proxy.app import ProxyApp
from dws.compatibility.asgi_proxy.translate import upstream_headers, upstream_path
from dws.protocol.limits import MIB
from dws.protocol.urls import normalize_path
from dws.tenancy.upstreams import parse_upstream
from tests.apps.exchanges import Visitor, request
from tests.support.waiting import until
from tests.web.sites.certificates import made

WITHIN_S = 60.0
OK = b"HTTP/1.1 200 OK\r\n"
EMPTY = OK + b"Content-Length: 0\r\n\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"
HANDSHAKE = [
    ("sec-websocket-version", "13"),
    ("sec-websocket-key", "A" * 22 + "=="),
    ("sec-websocket-protocol", "a, b"),
]


class Proxy:
    """A running proxy, and the socket on which its upstream listens."""

    def __init__(self, stack: ExitStack, scheme: str) -> None:
        self._stack = stack
        self.listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.listener.settimeout(WITHIN_S)
        # A cookie jar would ignore cookies from an IP address.
        self.url = f"{scheme}://localhost:{self.listener.getsockname()[1]}"
        self.server = Asgi(ProxyApp(parse_upstream(self.url), WITHIN_S), "shop", ("", 0), 1, cancels=True)

    def visit(self, method: str = "GET", body: bytes = b"", is_slow: bool = False, **fields: Any) -> Visitor:
        visitor = Visitor(request(method, **fields), body, is_slow=is_slow)
        self._stack.callback(visitor.exchange.leave)
        self.server.begin(visitor.exchange)
        return visitor

    def accept(self) -> socket.socket:
        peer = self._stack.enter_context(self.listener.accept()[0])
        peer.settimeout(WITHIN_S)
        return peer

    def answer(self, response: bytes) -> socket.socket:
        peer = self.accept()
        read_head(peer)
        peer.sendall(response)
        return peer

    def open_websocket(self) -> tuple[Visitor, socket.socket]:
        visitor, peer = self.visit(websocket=True, headers=HANDSHAKE), self.accept()
        key = read_until(peer, b"\r\n\r\n").decode().partition("Sec-WebSocket-Key: ")[2].split()[0]
        peer.sendall(
            b"HTTP/1.1 101 OK\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSet-Cookie: a=1\r\n"
            b"Sec-WebSocket-Protocol: b\r\nSec-WebSocket-Accept: %b\r\n\r\n" % accept_key(key).encode()
        )
        assert until(lambda: visitor.status, "the handshake") == 101
        return visitor, peer


@contextmanager
def running(scheme: str) -> Iterator[Proxy]:
    with ExitStack() as stack:
        proxy = Proxy(stack, scheme)
        proxy.server.start()
        stack.callback(proxy.server.stop)
        yield proxy


@pytest.fixture
def proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[Proxy]:
    monkeypatch.setattr(client, "_REUSE_S", WITHIN_S)
    monkeypatch.setattr(http_relay, "_CHECK_S", 0.05)
    with running("http") as proxy:
        # If this variable had an effect, the request line would contain a whole URL.
        monkeypatch.setenv("http_proxy", proxy.url)
        monkeypatch.setenv("no_proxy", "")
        yield proxy


def read_until(peer: socket.socket, end: bytes) -> bytes:
    data = b""
    while not data.endswith(end):
        byte = peer.recv(1)
        assert byte, data
        data += byte
    return data


def read_head(peer: socket.socket) -> list[str]:
    return read_until(peer, b"\r\n\r\n").decode().strip().splitlines()


def read_short_frame(peer: socket.socket) -> bytes:
    _, length, *mask = (peer.recv(1)[0] for _ in range(6))
    return bytes(peer.recv(1)[0] ^ mask[at % 4] for at in range(length & 127))


def finished(visitor: Visitor) -> Visitor:
    exchange = visitor.exchange
    until(lambda: exchange.ended and visitor.status and not exchange.has_parts, "the whole response")
    return visitor


def wait_for_bytes(visitor: Visitor, expected: bytes) -> None:
    until(lambda: b"".join(visitor.parts) == expected, f"the visitor to receive {expected!r}")


@pytest.mark.parametrize(
    ("raw", "whole", "stripped"),
    [
        ("/api", "/api", "/"),
        ("/api/a%2Fb//%7e;c", "/api/a%2Fb//%7e;c", "/a%2Fb//%7e;c"),
        ("/%61pi/x", "/api/x", "/x"),
        ("//api/x%3F%25", "/api/x%3F%25", "/x%3F%25"),
        ("/api%2Fx", "/api/x", "/x"),
        ("/api//other.test/x", "/api//other.test/x", "/other.test/x"),
        ("/api/..\\admin", "/api/..%5Cadmin", "/..%5Cadmin"),
    ],
)
def test_path_keeps_its_encoding_and_stays_below_the_prefix(raw: str, whole: str, stripped: str) -> None:
    scope = {"root_path": "/api", "raw_path": raw.encode(), "path": normalize_path(unquote(raw))}
    assert upstream_path(parse_upstream("3000"), scope) == whole
    assert upstream_path(parse_upstream("3000", strip_prefix=True), scope) == stripped


def test_https_upstream_gets_its_own_host_name() -> None:
    scope = {"headers": [(b"host", b"shop.test")], "client": ("::1", 1), "scheme": "wss", "root_path": "/api"}
    assert dict(upstream_headers(parse_upstream("https://api.test", strip_prefix=True), scope)) == {
        "host": "api.test", "x-forwarded-for": "::1", "x-forwarded-host": "shop.test",
        "x-forwarded-proto": "https", "x-forwarded-prefix": "/api",
    }  # fmt: skip


def test_upstream_gets_the_request_without_forged_or_invented_headers(proxy: Proxy) -> None:
    forged = ["forwarded", "x-forwarded-for", "x_forwarded_for", "x-forwarded-prefix", "x-real-ip", "expect"]
    headers = [*((name, "forged") for name in forged), ("a", "1"), ("a", "\xc3\xa9"), ("forwarded", "own")]
    proxy.visit("POST", b"form", raw_path="/shop/%7e", query="q=%2f+[]", headers=headers)
    peer = proxy.accept()
    assert read_head(peer) == [
        "POST /shop/%7e?q=%2f+[] HTTP/1.1", "host: shop.example", "forwarded: own",
        "x-forwarded-for: 192.0.2.7", "x-forwarded-host: shop.example", "x-forwarded-proto: http",
        "a: 1", "a: é", "Content-Length: 4",
    ]  # fmt: skip
    assert read_until(peer, b"form") == b"form"


@pytest.mark.parametrize("is_websocket", [False, True])
def test_redirects_cookies_and_compression_pass_through_unchanged(proxy: Proxy, is_websocket: bool) -> None:
    body = gzip.compress(b"moved")
    kept = [("location", "/x"), ("set-cookie", "a=1"), ("set-cookie", "b=\xe9"), ("content-encoding", "gzip")]
    kept.append(("content-length", str(len(body))))
    head = "".join(f"{name}: {value}\r\n" for name, value in [*kept, ("Connection", "X-Hop"), ("x-hop", "1")])
    visitor = proxy.visit(websocket=is_websocket, headers=HANDSHAKE)
    peer = proxy.answer(f"HTTP/1.1 302 Found\r\n{head}\r\n".encode("latin-1") + body)
    wait_for_bytes(visitor, body)
    assert (visitor.status, visitor.exchange.headers) == (302, kept)
    proxy.visit()
    assert "a=1" not in str(read_head(peer))


def test_both_bodies_stream_at_the_same_time(proxy: Proxy) -> None:
    visitor = proxy.visit("POST", b"one", size=-1, more=True)
    peer = proxy.answer(CHUNKED)
    until(lambda: visitor.status == 200, "the headers, before any body")
    peer.sendall(b"5\r\nevent\r\n")
    wait_for_bytes(visitor, b"event")
    visitor.exchange.feed(b"two", more=False)
    assert read_until(peer, b"0\r\n\r\n") == b"3\r\none\r\n3\r\ntwo\r\n0\r\n\r\n"
    peer.sendall(b"0\r\n\r\n")
    assert finished(visitor).body == b"event"


def test_slow_visitor_applies_backpressure_to_the_upstream(proxy: Proxy) -> None:
    visitor, peer = proxy.visit(is_slow=True), proxy.answer(OK + b"\r\n" + bytes(ROOM_BYTES))
    until(lambda: not visitor.exchange.has_room(), "the buffer to fill")
    peer.settimeout(0.2)
    with pytest.raises(TimeoutError):
        for _ in range(256):
            peer.sendall(bytes(MIB))


@pytest.mark.parametrize("response", [b"", CHUNKED])
def test_visitor_disconnect_closes_the_upstream_connection(proxy: Proxy, response: bytes) -> None:
    visitor, peer = proxy.visit(), proxy.answer(response)
    until(lambda: visitor.status or not response, "the headers")
    visitor.exchange.leave()
    assert peer.recv(1) == b""


def test_interrupted_upload_never_looks_complete(proxy: Proxy) -> None:
    visitor, peer = proxy.visit("PUT", b"one", size=-1, more=True), proxy.accept()
    read_until(peer, b"one\r\n")
    visitor.exchange.leave()
    assert peer.recv(1) == b""


@pytest.mark.parametrize(("method", "status"), [("GET", 200), ("PUT", 502), ("DELETE", 502), ("POST", 502)])
def test_only_safe_request_is_repeated_after_a_stale_connection(
    proxy: Proxy, method: str, status: int
) -> None:
    first, peer = proxy.visit(), proxy.answer(EMPTY)
    finished(first)
    second = proxy.visit(method)
    read_head(peer)
    peer.close()
    if status == 200:
        proxy.answer(EMPTY)
    assert finished(second).status == status


@pytest.mark.parametrize(
    ("response", "reason"),
    [
        (None, "cannot connect"),
        (b"", "it closed the connection"),
        (b"SSH\r\n\r\n", "its response is invalid"),
    ],
)
def test_failed_upstream_gives_502_and_one_log_line(
    proxy: Proxy, caplog: pytest.LogCaptureFixture, response: bytes | None, reason: str
) -> None:
    if response is None:
        proxy.listener.shutdown(socket.SHUT_RDWR)
    visitor = proxy.visit("POST", query="secret")
    if response is not None:
        proxy.answer(response).close()
    assert finished(visitor).status == 502
    [line] = caplog.text.splitlines()
    assert f"POST /shop/: the upstream {proxy.url} failed: {reason}" in line
    assert "secret" not in line


@pytest.mark.parametrize(
    ("start", "end"),
    [
        (OK + b"Content-Length: 2\r\n\r\na", b""),
        (CHUNKED + b"1\r\na\r\n", b""),
        (CHUNKED + b"1\r\na\r\n", b"no size\r\n"),
        (OK + b"\r\na", None),
    ],
)
def test_incomplete_body_aborts_the_response(
    proxy: Proxy, caplog: pytest.LogCaptureFixture, start: bytes, end: bytes | None
) -> None:
    visitor, peer = proxy.visit(), proxy.answer(start)
    wait_for_bytes(visitor, b"a")
    if end is None:
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # close with a reset
    else:
        peer.sendall(end)
    peer.close()
    until(lambda: visitor.exchange.broken, "the response to be aborted")
    assert "its response body is incomplete" in caplog.text


def test_body_without_a_length_ends_with_its_connection(proxy: Proxy) -> None:
    visitor, peer = proxy.visit(), proxy.answer(b"HTTP/1.0 200 OK\r\n\r\na")
    wait_for_bytes(visitor, b"a")
    peer.close()
    assert finished(visitor).body == b"a"


def test_forwarding_loop_is_detected_and_returns_502(proxy: Proxy, caplog: pytest.LogCaptureFixture) -> None:
    assert finished(proxy.visit(headers=[("via", "1.1 dws")] * 8)).status == 502
    assert "leads back to this proxy" in caplog.text


def test_untrusted_certificate_is_refused(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(made(tmp_path) / "one.pem", tmp_path / "one.key")
    with running("https") as proxy:
        visitor = proxy.visit()
        with pytest.raises(OSError):
            context.wrap_socket(proxy.accept(), server_side=True)
        assert finished(visitor).status == 502
    assert "certificate verify failed" in caplog.text


FRAMES = [
    Frame(Opcode.TEXT, "é".encode()), Frame(Opcode.BINARY, b"\xff"), Frame(Opcode.TEXT, b""),
    Frame(Opcode.CLOSE, Close(4001, "bye").serialize()),
]  # fmt: skip


def test_websocket_relays_the_handshake_messages_and_close_of_the_upstream(proxy: Proxy) -> None:
    visitor, peer = proxy.open_websocket()
    assert (visitor.headers["sec-websocket-protocol"], visitor.headers["set-cookie"]) == ("b", "a=1")
    frames = b"".join(frame.serialize(mask=False) for frame in FRAMES)
    peer.sendall(frames)
    wait_for_bytes(visitor, frames)
    assert read_short_frame(peer) == FRAMES[-1].data


def test_websocket_relays_the_messages_and_close_of_the_visitor(proxy: Proxy) -> None:
    visitor, peer = proxy.open_websocket()
    visitor.exchange.feed(b"".join(frame.serialize(mask=True) for frame in FRAMES), more=True)
    assert [read_short_frame(peer) for _ in FRAMES] == [frame.data for frame in FRAMES]


def test_broken_websocket_does_not_look_closed_normally(proxy: Proxy) -> None:
    visitor, peer = proxy.open_websocket()
    peer.close()
    wait_for_bytes(visitor, Frame(Opcode.CLOSE, Close(1011, "").serialize()).serialize(mask=False))
    visitor, peer = proxy.open_websocket()
    visitor.exchange.feed(b"", more=False)
    assert peer.recv(1) == b""
