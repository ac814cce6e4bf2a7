"""A connection held to RFC 9112: bytes in and bytes out, cut at each position; and its bounds."""

import asyncio
import re
import socket
import ssl
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import uvloop

from dws.protocol.limits import KIB
from dws.web.server.access_log import AccessLog
from dws.web.server.connection import LINGER_S, Connection, HttpService
from dws.web.server.exchange import Exchange
from dws.web.server.interfaces import IDLE_S
from dws.web.server.tls import Tls
from dws.web.server.writer import ClientGone
from tests.web.sites.certificates import made


class App:
    """Answers with the request's body, unless the path asks for something else."""

    def __init__(self) -> None:
        self.lines: Any = []
        self.access_log = AccessLog(self.lines)
        self.held: list[Exchange] = []

    def begin(self, scope: Exchange, proto: Exchange) -> bool:
        match scope.path:
            case "/now":
                proto.response_str(200, [], "now")
            case "/large":
                proto.response_bytes(200, [], bytes(100 * KIB))
            case "/204" | "/304":
                proto.response_empty(int(scope.path[1:]), [])
            case "/field":
                proto.response_empty(200, [("x", "|".join(scope.headers.get_all(scope.query_string)))])
            case "/ä":
                proto.response_str(200, [], scope.query_string)
            case "/split":
                proto.response_str(200, [("x", "a\r\ny: b")], "never")
            case "/held":
                self.held.append(proto)
            case "/fault":
                raise ValueError
            case _:
                return False
        return True

    async def __rsgi__(self, scope: Exchange, proto: Exchange) -> None:
        if scope.path in ("/stream", "/broken"):
            length = scope.query_string
            stream = proto.response_stream(200, [("content-length", length)] if length else [])
            for part in (b"ab", b"", b"c"):
                await stream.send_bytes(part)
            if scope.path == "/broken":
                raise ValueError
        elif scope.path != "/silent":
            try:
                proto.response_bytes(200, [], b"".join([part async for part in proto]))
            except ClientGone:
                proto.response_str(400, [], "broke off")


class Wire(asyncio.Transport):
    """A connection without a socket. In text, "|" at a line's end stands for CRLF."""

    def __init__(self, loop: asyncio.AbstractEventLoop, descriptor: int = -1) -> None:
        self.loop, self.app = loop, App()
        self.service = HttpService(self.app, loop)
        self.connection = Connection(self.service, descriptor, "::1", 9)
        self.out = b""
        self.is_shut = self.is_closed = self.is_paused = False
        self.connection.connection_made(self)

    def send(self, *parts: str) -> str:
        """All that was answered so far, without dates; "$" is the connection's end."""

        async def play() -> None:
            for part in parts:
                self.connection.data_received(part.encode("latin-1"))
                await asyncio.sleep(0)
                await asyncio.sleep(0)
            for _ in range(20):
                await asyncio.sleep(0)

        self.loop.run_until_complete(play())
        text = re.sub("date: .* GMT\r\n", "", self.out.decode("latin-1"))
        return text.replace("\r\n", "|") + "$" * self.is_shut

    def after(self, seconds: float) -> str:
        self.service.tick(self.service.now + seconds)
        return self.send()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        assert high == 0

    def write(self, data: Any) -> None:
        assert not self.is_shut
        self.out += data

    def write_eof(self) -> None:
        self.is_shut = True

    def close(self) -> None:
        self.is_shut = self.is_closed = True
        self.connection.connection_lost(None)

    abort = close

    def is_closing(self) -> bool:
        return self.is_closed

    def pause_reading(self) -> None:
        self.is_paused = True

    def resume_reading(self) -> None:
        self.is_paused = False


@pytest.fixture
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        yield runner.get_loop()


@pytest.fixture
def wire(loop: asyncio.AbstractEventLoop) -> Wire:
    return Wire(loop)


def ask(start: str, *fields: str, body: str = "") -> str:
    return "|".join([f"{start} HTTP/1.1", "Host: h", *fields, "", body]).replace("|", "\r\n")


def ok(body: str, *fields: str) -> str:
    return "|".join(["HTTP/1.1 200 OK", f"content-length: {len(body)}", *fields, "", body])


def told(value: str) -> str:
    return f"HTTP/1.1 200 OK|x: {value}|content-length: 0||"


def cuts(text: str) -> list[list[str]]:
    return [[text], list(text), *([text[:at], text[at:]] for at in range(1, len(text)))]


NOW, CHUNKED, CLOSE = ask("GET /now"), "Transfer-Encoding: chunked", "connection: close"
UPGRADE = "Connection: Upgrade|Upgrade: h2c"
CHUNKS = "HTTP/1.1 200 OK|transfer-encoding: chunked||2|ab|1|c|"
ANSWERED = {
    "an empty line first": ("\r\n" + NOW, ok("now")),
    "in order": (ask("PUT /", "Content-Length: 2", body="\xff\n") + NOW, ok("\xff\n") + ok("now")),
    "a body like a request": (ask("PUT /", "Content-Length: 6", body="GET /\xff"), ok("GET /\xff")),
    "chunks": (ask("PUT /", CHUNKED, body="1;a=b|a|02|bc|0||"), ok("abc")),
    "trailers": (ask("PUT /", CHUNKED, body="1|a|0|T: 1||") + ask("GET /field?t"), ok("a") + told("")),
    "upgrade": (ask("GET /now", UPGRADE) + NOW, 2 * ok("now")),
    "upgrade, sized": (ask("PUT /", UPGRADE, "Content-Length: 1", body="a") + NOW, ok("a") + ok("now")),
    "upgrade, chunked": (ask("PUT /", UPGRADE, CHUNKED, body="1|a|0||"), ok("a")),
    "close": (ask("GET /now", CLOSE) + NOW, ok("now", CLOSE) + "$"),
    "1.0": ("GET /now HTTP/1.0\r\n\r\n", ok("now", CLOSE) + "$"),
    "1.0, kept": ("GET /now HTTP/1.0\r\nConnection: keep-alive\r\n\r\n", ok("now", "connection: keep-alive")),
    "1.0, no chunks": ("GET /stream HTTP/1.0\r\n\r\n", f"HTTP/1.1 200 OK|{CLOSE}||abc$"),
    "HEAD": (ask("HEAD /now") + ask("HEAD /stream"), ok("now")[:-3] + "HTTP/1.1 200 OK||"),
    "no body": (ask("GET /204") + ask("GET /304"), "HTTP/1.1 204 No Content||HTTP/1.1 304 Not Modified||"),
    "fields": (ask("GET /field?a", "A: \t1 ", "a:", "a:GET \xe4\xa0"), told("1||GET \xe4\xa0")),
    "a whole URL": (ask("GET http://other:1/field?host"), told("other:1")),
    "asterisk": (ask("OPTIONS *"), ok("")),
    "percent": (ask("GET /%C3%a4?%20#b"), ok("%20")),
    "raw UTF-8": (ask("GET /\xc3\xa4?\xc3\xa4"), ok("%C3%A4")),
    "a stream": (ask("GET /stream") + NOW, CHUNKS + "0||" + ok("now")),
    "a stream that fails": (ask("GET /broken"), CHUNKS + "$"),
    "more than promised": (ask("GET /stream?1") + NOW, ok("a") + ok("now")),
    "less than promised": (ask("GET /stream?4") + NOW, ok("abcd")[:-1] + "$"),
    "an unwanted body": (ask("PUT /now", "Expect: 100-continue|Content-Length: 1"), ok("now", CLOSE) + "$"),
}
REFUSED = {
    "no Host": ("GET / HTTP/1.1\r\n\r\n", 400),
    "two Hosts": (ask("GET /", "host: h"), 400),
    "a second Host beyond ASCII": (ask("GET /", "Host: \xe4"), 400),
    "no host's name": ("GET / HTTP/1.1\r\nHost: a/b\r\n\r\n", 400),
    "a user in the URL": (ask("GET http://a@b/"), 400),
    "no path": (ask("GET *"), 400),
    "space before the colon": (ask("GET /", "A : b"), 400),
    "folded": (ask("GET /", "A: b| c"), 400),
    "bare CR": (ask("GET /", "A: b\rc"), 400),
    "bare LF": (ask("GET /", "A: b\nC: d"), 400),
    "NUL": (ask("GET /", "A: \0"), 400),
    "two lengths": (ask("PUT /", "Content-Length: 1|Content-Length: 2"), 400),
    "a length with a sign": (ask("PUT /", "Content-Length: +1"), 400),
    "length and chunks": (ask("PUT /", "Content-Length: 5", CHUNKED, body="0||"), 400),
    "not chunked": (ask("PUT /", "Transfer-Encoding: gzip"), 400),
    "another coding": (ask("PUT /", "Transfer-Encoding: gzip, chunked"), 501),
    "chunks in 1.0": (f"PUT / HTTP/1.0\r\n{CHUNKED}\r\n\r\n", 400),
    "no chunk size": (ask("PUT /", CHUNKED, body="zz|"), 400),
    "a chunk too long": (ask("PUT /", CHUNKED, body="1|ab|0||"), 400),
    "method": (ask("BREW /"), 501),
    "tunnel": (ask("CONNECT h:1"), 501),
    "version": ("GET / HTTP/2.0\r\n\r\n", 505),
}


@pytest.mark.parametrize("case", ANSWERED)
def test_response_is_correct_wherever_the_request_bytes_are_split(
    loop: asyncio.AbstractEventLoop, case: str
) -> None:
    sent, answered = ANSWERED[case]
    for parts in cuts(sent):
        assert Wire(loop).send(*parts) == answered, parts


@pytest.mark.parametrize("case", REFUSED)
def test_invalid_request_is_refused_in_order_and_closes_the_connection(
    loop: asyncio.AbstractEventLoop, case: str
) -> None:
    sent, status = REFUSED[case]
    for parts in cuts(sent):
        answered = Wire(loop).send(ask("GET /") + parts[0], *parts[1:], NOW)
        assert re.findall(r"HTTP/1.1 (\d+)", answered) == ["200", str(status)], parts
        assert re.search(rf"{CLOSE}\|\|.+\s?\$$", answered), parts


@pytest.mark.parametrize(("start", "more"), [("GET /", "a"), (NOW[:-2] + "A: ", "a"), (NOW[:-2], "A:\r\n")])
def test_oversized_request_head_returns_431(wire: Wire, start: str, more: str) -> None:
    assert wire.send(start + more * 65 * KIB).startswith("HTTP/1.1 431 ")


@pytest.mark.parametrize("path", ["/fault", "/silent", "/split"])
def test_a_fault_of_the_application_is_500(wire: Wire, path: str) -> None:
    answered = wire.send(ask(f"GET {path}") + NOW)
    assert answered.startswith("HTTP/1.1 500 ")
    assert answered.endswith("see the server log\n" + ok("now"))


def test_expect_header_gets_a_100_continue_response(wire: Wire) -> None:
    assert wire.send(ask("PUT /", "Expect: 100-Continue|Content-Length: 1")) == "HTTP/1.1 100 Continue||"
    assert wire.send("a").endswith(ok("a"))


def test_a_client_that_has_closed_its_side_gets_its_answers(wire: Wire) -> None:
    wire.connection.data_received((ask("GET /") + ask("PUT /", "Content-Length: 2", body="a")).encode())
    assert wire.connection.eof_received()
    assert wire.send() == ok("") + f"HTTP/1.1 400 Bad Request|content-length: 9|{CLOSE}||broke off$"
    assert wire.is_closed


def test_idle_connection_is_closed_sooner_in_a_crowd(wire: Wire, monkeypatch: pytest.MonkeyPatch) -> None:
    assert wire.after(IDLE_S / 2) == ""
    monkeypatch.setattr("dws.web.server.connection.CROWDED_CONNECTIONS", 0)
    assert wire.after(0) == "$"


def test_incomplete_request_head_times_out(wire: Wire) -> None:
    assert wire.after(IDLE_S - 1) + wire.send("GET /") == ""
    assert (wire.after(2), wire.is_closed) == ("$", False)
    wire.after(LINGER_S + 1)
    assert wire.is_closed


def test_shutdown_waits_for_a_slow_response_and_then_closes(wire: Wire) -> None:
    wire.send(ask("GET /held") + NOW)
    wire.connection.end()
    assert wire.after(10 * IDLE_S) == ""
    for text in ("first", "second"):
        wire.app.held[0].response_str(200, [], text)
    assert wire.send() == ok("first", CLOSE) + "$"


def test_reading_pauses_until_the_handler_consumes_the_body(wire: Wire) -> None:
    wire.send(ask("PUT /held", "Content-Length: 9999999"), "a" * 300 * KIB)
    assert wire.is_paused
    wire.loop.run_until_complete(anext(wire.app.held[0]))
    assert (wire.send(), wire.is_paused) == ("", False)


@pytest.mark.parametrize("length", ["{}", "{} ", "0" * 5000 + "{}"], ids=["plain", "space", "zeros"])
def test_large_body_reaches_the_handler_without_being_sliced(wire: Wire, length: str) -> None:
    wire.send(ask("PUT /", "Content-Length: 20000", body="a" * 20_000))
    wire.send(ask("PUT /held", "Content-Length: " + length.format(200 * KIB)), "a" * 200 * KIB)
    # Several slices would have been collected in a bytearray.
    assert type(wire.app.held[0].unread) is bytes and wire.app.held[0].is_received


def test_requests_behind_a_large_body_are_parsed_in_slices(wire: Wire) -> None:
    wire.send(ask("PUT /held", f"Content-Length: {100 * KIB}"))
    wire.app.held[0].wanted_bytes = 200 * KIB
    wire.send("a" * 50 * KIB, "a" * 50 * KIB + NOW * 5000)
    assert len(wire.app.held[0].unread) == 100 * KIB
    assert 0 < len(wire.connection.protocol.parser.requests) <= 16 * KIB // len(NOW)


def test_large_reads_are_made_only_for_a_handler_that_waits(wire: Wire) -> None:
    wire.send(ask("PUT /held", f"Content-Length: {1000 * KIB}"))
    assert len(wire.connection.get_buffer(-1)) == 32 * KIB
    reading = wire.loop.create_task(wire.app.held[0].wait_for_body(200 * KIB))
    wire.send()
    assert len(wire.connection.get_buffer(-1)) == 200 * KIB
    wire.send("a" * 32 * KIB, "a")
    assert reading.done() and wire.is_paused


def test_pipelined_requests_wait_while_writing_is_paused(wire: Wire) -> None:
    wire.connection.pause_writing()
    wire.send(ask("GET /large"), NOW * 200, NOW)
    assert (len(wire.app.lines), wire.is_paused) == (1, True)
    wire.connection.resume_writing()
    assert (wire.send().count("now"), wire.is_paused) == (201, False)


def test_each_answer_is_logged(wire: Wire) -> None:
    wire.send(NOW, ask("HEAD /now"), ask("GET /stream"), ask("GET /stream?3"), ask("GET /", "Host: 2"))
    assert [line.split('"')[2].strip() for line in wire.app.lines] == [
        "200 3", "200 0", "200 -", "200 3", "400 42",
    ]  # fmt: skip
    assert wire.app.lines[0].startswith("::1 - - [")


def test_after_a_switch_of_protocols_nothing_is_parsed(wire: Wire) -> None:
    wire.send(ask("GET /now"), ask("GET /held", UPGRADE))
    [exchange] = wire.app.held
    exchange.switch_protocols("h2c", [])
    switched = ok("now") + "HTTP/1.1 101 Switching Protocols|Upgrade: h2c|Connection: Upgrade||"
    assert wire.send(ask("GET /now")) == wire.after(2 * IDLE_S) == switched
    assert exchange.unread == ask("GET /now").encode()


@pytest.mark.parametrize("early", [NOW, "\x81\x80mask"])
@pytest.mark.parametrize("body", ["", "{}"])
def test_bytes_that_come_before_a_switch_belong_to_the_new_protocol(wire: Wire, early: str, body: str):
    whole = ask("POST /held", UPGRADE, f"Content-Length: {len(body)}", body=body) + early
    for cut in range(len(whole) - len(early) - 8, len(whole)):
        fresh = Wire(wire.loop)
        fresh.send(whole[:cut], whole[cut:])
        [exchange] = fresh.app.held
        assert (exchange.is_received, exchange.unread) == (True, body.encode())
        exchange.switch_protocols("tcp", [])
        fresh.send()
        assert exchange.unread == (body + early).encode("latin-1")


@pytest.mark.parametrize("unread", [b"", b"x" * KIB])
def test_a_close_is_noticed_before_the_transport_reports_it(
    loop: asyncio.AbstractEventLoop, unread: bytes
) -> None:
    """Otherwise an abandoned upload is committed, and replaces what others have written since."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        wire = Wire(loop, ours.fileno())
        wire.send(ask("PUT /held", "Content-Length: 1", body="a"))
        theirs.sendall(unread)
        [exchange] = wire.app.held
        assert exchange.is_awaited()
        theirs.close()
        assert not exchange.is_awaited()


def test_bytes_after_a_tls_close_are_dropped(loop: asyncio.AbstractEventLoop, tmp_path: Path) -> None:
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(made(tmp_path) / "one.pem", tmp_path / "one.key")
    wire = Wire(loop)
    wire.connection.tls = wire.connection.writer.tls = tls = Tls(server)
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    trusting = ssl.create_default_context(cafile=tmp_path / "one.pem")
    trusting.check_hostname = False
    client = trusting.wrap_bio(incoming, outgoing)
    for step in (client.do_handshake, lambda: client.write(ask("GET /held").encode()), client.unwrap):
        with suppress(ssl.SSLWantReadError):
            step()
        wire.send(outgoing.read().decode("latin-1"))
        incoming.write(wire.out)
        wire.out = b""
    assert wire.app.held and tls.has_ended

    wire.after(IDLE_S - 1)
    wire.send("x" * KIB)
    assert tls._incoming.pending == 0
    assert wire.after(2).endswith("$"), "the bytes do not keep the connection open either"


def test_the_date_is_current_between_ticks(wire: Wire, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dws.web.server.connection.time", lambda: 86_400.5)
    wire.send(NOW)
    assert b"date: Fri, 02 Jan 1970 00:00:00 GMT" in wire.out


def test_tls_handshake_on_a_plain_port_is_explained_in_the_log(wire: Wire) -> None:
    reasons: list[str] = []
    wire.service.request_log = SimpleNamespace(record=lambda request, status, reason: reasons.append(reason))
    assert wire.send("\x16\x03\x01\x02\x00\x01\x00\x01\xfc").startswith("HTTP/1.1 501")
    assert reasons == ["the client uses HTTPS, but this port expects plain HTTP"]
