"""WSGI apps: what they are handed, how their answers go out, and what becomes of bad ones."""

import io
import logging
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Any
from wsgiref.validate import validator

import pytest
from werkzeug import Request, Response
from werkzeug.wsgi import wrap_file

from dws.apps.exchange import ROOM_BYTES
from dws.apps.reply import PART_BYTES
from dws.apps.wsgi import Wsgi
from tests.apps.exchanges import Visitor, request
from tests.support.waiting import until

TEXT = [("Content-Type", "text/plain")]
START = Callable[..., Any]
APP = Callable[[dict[str, Any], START], Any]


def wsgi(app: APP) -> Wsgi:
    return Wsgi(app, "shop", ("127.0.0.1", 8080), threads=4)


def visit(app: APP, visitor: Visitor | None = None) -> Visitor:
    visitor = visitor or Visitor()
    wsgi(app).handle(visitor.exchange)
    return visitor


def environ_of(**asked: Any) -> dict[str, Any]:
    seen: dict[str, Any] = {}

    def app(environ: dict[str, Any], start: START) -> list[bytes]:
        seen.update(environ)
        start("200 OK", TEXT)
        return []

    assert visit(app, Visitor(request(**asked))).status == 200
    return seen


def hello(environ: dict[str, Any], start: START) -> list[bytes]:
    start("200 OK", [*TEXT, ("Content-Length", "5")])
    return [b"hello"]


# What an app is handed


def test_environ_contains_the_standard_wsgi_variables() -> None:
    environ = environ_of(
        method="PUT",
        path="/a b/ü",
        root="/läden",
        query="q=1&r=%20",
        scheme="https",
        headers=[
            ("host", "shop.example"),
            ("content-type", "text/css"),
            ("x-one", "1"),
            ("x_one", "posing as x-one"),
            ("cookie", "a=1"),
            ("x-one", "2"),
            ("cookie", "b=2"),
        ],
    )
    known = {key: value for key, value in environ.items() if isinstance(value, str)}
    assert known == {
        "REQUEST_METHOD": "PUT",
        "SCRIPT_NAME": "/l\xc3\xa4den",
        "PATH_INFO": "/a b/\xc3\xbc",
        "QUERY_STRING": "q=1&r=%20",
        "CONTENT_TYPE": "text/css",
        "SERVER_NAME": "shop.example",
        "SERVER_PORT": "443",
        "SERVER_PROTOCOL": "HTTP/1.1",
        "SERVER_SOFTWARE": "dws",
        "GATEWAY_INTERFACE": "CGI/1.1",
        "REMOTE_ADDR": "192.0.2.7",
        "REMOTE_PORT": "4242",
        "HTTP_HOST": "shop.example",
        "HTTP_X_ONE": "1,2",
        "HTTP_COOKIE": "a=1; b=2",
        "wsgi.url_scheme": "https",
    }
    assert environ["wsgi.version"] == (1, 0)
    assert environ["wsgi.errors"] is sys.stderr
    assert environ["wsgi.input_terminated"] is True
    assert environ["wsgi.multithread"] is True
    assert environ["wsgi.multiprocess"] is True
    assert environ["wsgi.run_once"] is False


@pytest.mark.parametrize(
    ("host", "client", "expected"),
    [
        ("a.example:81", "192.0.2.7:1", ("a.example", "81", "192.0.2.7", "1")),
        ("[::1]:81", "[2001:db8::1]:65000", ("[::1]", "81", "2001:db8::1", "65000")),
        ("[::1]", "2001:db8::1", ("[::1]", "80", "2001:db8::1", "")),
        ("", "", ("127.0.0.1", "8080", "", "")),
    ],
)
def test_server_and_client_addresses_are_split_into_host_and_port(
    host: str, client: str, expected: tuple[str, ...]
) -> None:
    environ = environ_of(host=host, client=client)
    keys = ("SERVER_NAME", "SERVER_PORT", "REMOTE_ADDR", "REMOTE_PORT")
    assert tuple(environ[key] for key in keys) == expected


def test_headers_with_underscores_are_omitted_from_the_environ() -> None:
    for headers in (
        [("x_user", "root")],
        [("x_user", "root"), ("x-user", "me")],
        [("x_a", "1"), ("x_b", "2")],
    ):
        environ = environ_of(headers=headers)
        assert environ.get("HTTP_X_USER") == dict(headers).get("x-user")
        assert "" not in environ


def test_wsgi_input_supports_file_methods_and_reaches_eof() -> None:
    def app(environ: dict[str, Any], start: START) -> list[bytes]:
        file = environ["wsgi.input"]
        read = [file.read(3), file.readline(2), file.readline(), *file.readlines(), file.read(), file.read(5)]
        start("200 OK", [])
        return [b"|".join(read), b"|", environ["CONTENT_LENGTH"].encode()]

    body = b"one, two\nthree\nfour"
    assert visit(app, Visitor(body=body)).body == b"one|, |two\n|three\n|four|||19"
    # of a size that nobody told beforehand, and yet it is all there
    assert visit(app, Visitor(request(size=-1), body)).body == b"one|, |two\n|three\n|four|||19"


def test_request_body_is_readable_before_the_upload_completes() -> None:
    read: list[bytes] = []

    def app(environ: dict[str, Any], start: START) -> list[bytes]:
        assert "CONTENT_LENGTH" not in environ
        read.extend(environ["wsgi.input"])
        start("200 OK", [])
        return [b"read"]

    visitor = Visitor(request("POST", size=-1, more=True, headers=[("content-length", "3")]), b"one\nt")
    thread = threading.Thread(target=visit, args=(app, visitor))
    thread.start()
    until(lambda: read, "the first line is read before the rest has come")
    visitor.exchange.feed(b"wo\nthr", more=True)
    until(lambda: len(read) == 2, "the second line is read before the third has come")
    visitor.exchange.feed(b"ee", more=False)
    thread.join(60)
    assert read == [b"one\n", b"two\n", b"three"]
    assert visitor.body == b"read"


def test_read_without_a_size_returns_the_rest_of_a_large_body() -> None:
    def app(environ: dict[str, Any], start: START) -> list[bytes]:
        file = environ["wsgi.input"]
        start("200 OK", [])
        return [file.read(1), file.read()]

    visitor = Visitor(request("POST", size=300_000, more=True), b"a" * 100_000)
    visitor.exchange.feed(b"b" * 100_000, more=True)
    visitor.exchange.feed(b"c" * 100_000, more=False)
    assert visit(app, visitor).body == b"a" * 100_000 + b"b" * 100_000 + b"c" * 100_000


def test_server_passes_the_wsgiref_validator() -> None:
    def app(environ: dict[str, Any], start: START) -> list[bytes]:
        body = environ["wsgi.input"].read(100)
        write = start("200 OK", TEXT)
        write(b"read ")
        return [body]

    assert visit(validator(app), Visitor(request("POST", size=4), b"body")).body == b"read body"
    assert visit(validator(hello)).body == b"hello"
    empty = validator(lambda environ, start: (start("304 Not Modified", []), [])[1])
    assert visit(empty).status == 304


def test_werkzeug_app_reads_form_data_and_responds() -> None:
    @Request.application
    def app(asked: Request) -> Response:
        assert asked.url == "http://shop.example/shop/cart?x=ü"
        assert asked.remote_addr == "192.0.2.7"
        return Response(f"{asked.form['name']} {asked.args['x']}")

    form = [("content-type", "application/x-www-form-urlencoded"), ("host", "shop.example")]
    for size, more in ((11, False), (-1, True)):
        asked = request("POST", "/cart", query="x=%C3%BC", size=size, headers=form, more=more)
        visitor = Visitor(asked, b"name=J%C3%B6")
        if more:
            visitor.exchange.feed(b"rg", more=False)
        visit(app, visitor)
        assert visitor.body.decode() == ("Jörg ü" if more else "Jö ü")


# How answers go out


def test_short_response_is_sent_as_one_part() -> None:
    for parts in ([b"hello"], (b"he", b"llo"), iter([b"hello"]), [b"he", bytearray(b"llo")]):

        def app(environ: dict[str, Any], start: START, parts: Any = parts) -> Any:
            hello(environ, start)
            return parts

        visitor = visit(app)
        assert visitor.parts == [b"hello"]
        assert visitor.body == b"hello"
        assert visitor.headers == {"content-type": "text/plain", "content-length": "5"}


def test_written_data_is_sent_before_the_returned_iterable() -> None:
    def app(environ: dict[str, Any], start: START) -> list[bytes]:
        write = start("200 OK", [("Content-Length", "9")])
        write(b"one")
        write(b"two")
        return [b"end"]

    visitor = visit(app)
    assert visitor.parts == [b"one", b"two", b"end"]
    assert visitor.body == b"onetwoend"


def test_each_response_part_is_sent_when_it_is_yielded() -> None:
    visitor = Visitor()
    closed = []

    class Parts:
        def __iter__(self) -> Iterator[bytes]:
            yield b""
            assert not visitor.status
            yield b"one"
            assert visitor.parts == [b"one"]
            yield b"two"
            assert visitor.parts == [b"one", b"two"]

        def close(self) -> None:
            closed.append(visitor.exchange.ended)

    visit(lambda environ, start: (start("200 OK", TEXT), Parts())[1], visitor)
    assert visitor.body == b"onetwo"
    assert closed == [True]


def test_an_app_waits_for_a_slow_visitor() -> None:
    yielded = []

    def app(environ: dict[str, Any], start: START) -> Iterator[bytes]:
        start("200 OK", TEXT)
        for number in range(20):
            yielded.append(number)
            yield b"x" * (ROOM_BYTES // 4)

    visitor = Visitor(is_slow=True)
    thread = threading.Thread(target=visit, args=(app, visitor))
    thread.start()
    until(lambda: len(yielded) == 4 and not visitor.exchange.has_room(), "there is no more room")
    until(lambda: visitor.take() or visitor.exchange.ended, "all is taken")
    thread.join(60)
    visitor.take()
    assert len(visitor.body) == 5 * ROOM_BYTES


def test_echo_app_streams_both_directions_under_backpressure() -> None:
    """An echo: the app's thread waits for whichever way is behind."""

    def app(environ: dict[str, Any], start: START) -> Iterator[bytes]:
        start("200 OK", TEXT)
        while block := environ["wsgi.input"].read1():
            yield block

    visitor = Visitor(request("POST", size=-1, more=True), is_slow=True)
    thread = threading.Thread(target=visit, args=(app, visitor))
    thread.start()
    for number in range(200):
        until(lambda: visitor.exchange.wants_body or visitor.take(), "there is room")
        visitor.exchange.feed(bytes([number]) * 20_000, more=number < 199)
    until(lambda: visitor.take() or visitor.exchange.ended, "all came back")
    thread.join(60)
    visitor.take()
    assert visitor.body == b"".join(bytes([number]) * 20_000 for number in range(200))


def test_large_response_is_sent_in_parts_with_content_length() -> None:
    body = bytes(range(256)) * 8192
    visitor = visit(lambda environ, start: (start("200 OK", TEXT), [body, b"end"])[1])
    assert visitor.body == body + b"end"
    assert max(map(len, visitor.parts)) <= PART_BYTES
    assert visitor.headers["content-length"] == str(len(body) + 3)


def test_wrapped_file_is_sent_in_large_blocks_and_closed() -> None:
    file = io.BytesIO(b"x" * 100_000)

    def app(environ: dict[str, Any], start: START) -> Iterable[bytes]:
        start("200 OK", TEXT)
        return wrap_file(environ, file)

    visitor = visit(app)
    assert len(visitor.body) == 100_000
    assert len(visitor.parts) == 2
    assert file.closed


@pytest.mark.parametrize(
    ("method", "status", "length"),
    [("HEAD", "200 OK", "5"), ("GET", "204 No Content", None), ("GET", "304 -", "5")],
)
def test_head_204_and_304_responses_have_no_body(method: str, status: str, length: str | None) -> None:
    for kind in (list, iter):

        def app(environ: dict[str, Any], start: START, kind: Any = kind) -> Any:
            start(status, [("Content-Length", "5")])
            return kind([b"hello"])

        visitor = visit(app, Visitor(request(method)))
        assert visitor.body == b""
        assert visitor.status == int(status[:3])
        assert visitor.headers.get("content-length") == length


def test_head_response_has_the_content_length_of_get() -> None:
    def app(environ: dict[str, Any], start: START) -> list[bytes]:
        start("200 OK", TEXT)
        return [b"hello"]

    visitor = visit(app, Visitor(request("HEAD")))
    assert visitor.body == b""
    assert visitor.headers["content-length"] == "5"


def test_head_request_completes_despite_an_infinite_response_body() -> None:
    def app(environ: dict[str, Any], start: START) -> Iterator[bytes]:
        start("200 OK", TEXT)
        while True:
            yield b"tick"

    assert visit(app, Visitor(request("HEAD"))).body == b""


def test_start_response_with_exc_info_replaces_unsent_headers() -> None:
    def app(environ: dict[str, Any], start: START) -> Iterator[bytes]:
        start("200 OK", TEXT)
        try:
            raise ValueError("no")
        except ValueError:
            start("503 Later", [("Retry-After", "1")], sys.exc_info())
        yield b"later"

    visitor = visit(app)
    assert (visitor.status, visitor.headers, visitor.body) == (503, {"retry-after": "1"}, b"later")


# What becomes of bad ones


def answering(status: Any = "200 OK", headers: Any = (), parts: Any = (b"hello",)) -> APP:
    def app(environ: dict[str, Any], start: START) -> Any:
        start(status, headers)
        return parts

    return app


def twice(environ: dict[str, Any], start: START) -> list[bytes]:
    start("200 OK", [])
    return hello(environ, start)


BAD = {
    "status None": (answering(None), "the status must be a string such as '200 OK', got None"),
    "status 200": (answering(200), "such as '200 OK', got 200"),
    "status OK": (answering("OK"), "such as '200 OK', got 'OK'"),
    "status 101": (answering("101 Switching Protocols"), "such as '200 OK', got '101 Switching Protocols'"),
    "no pairs": (answering(headers=["Content-Type"]), "headers must be a list of (name, value) pairs"),
    "headers None": (answering(headers=None), "headers must be a list of (name, value) pairs"),
    "line end": (
        answering(headers=[("X-A", "a\r\nSet-Cookie: b")]),
        "X-A contains '\\r', which is a control",
    ),
    "beyond latin-1": (answering(headers=[("X-A", "a€")]), "X-A contains '€', which is not latin-1"),
    "bytes": (answering(headers=[("X-A", b"a")]), "the header X-A must be a str, got b'a'"),
    "number": (answering(headers=[("Content-Length", 5)]), "header Content-Length must be a str, got 5"),
    "name": (answering(headers=[("X A", "a")]), "invalid header name 'X A'"),
    "name bytes": (answering(headers=[(b"X-A", "a")]), "a header name must be a str, got b'X-A'"),
    "length": (answering(headers=[("Content-Length", "-1")]), "Content-Length '-1' is invalid"),
    "two lengths": (
        answering(headers=[("Content-Length", "5"), ("content-length", "6")]),
        "or conflicts with another",
    ),
    "too short": (answering(headers=[("Content-Length", "9")]), "is 9, but the body has 5 bytes"),
    "nothing of it": (
        answering(headers=[("Content-Length", "9")], parts=iter(())),
        "9, but the body has 0 bytes",
    ),
    "None": (answering(parts=None), "the app returned NoneType: expected an iterable of bytes"),
    "str": (answering(parts="hello"), "the app returned str: expected a list of bytes"),
    "bytes alone": (answering(parts=b"hello"), "the app returned bytes: expected a list of bytes"),
    "str parts": (answering(parts=["hello"]), "body must consist of bytes, got str: encode it"),
    "str yielded": (answering(parts=iter(["hello"])), "body must consist of bytes, got str"),
    "None in a list": (answering(parts=[b"a", None]), "body must consist of bytes, got NoneType"),
    "no start": (lambda environ, start: [b"hello"], "did not call start_response"),
    "no start, yielded": (lambda environ, start: iter([b"hello"]), "did not call start_response"),
    "no start, nothing": (lambda environ, start: iter([]), "did not call start_response"),
    "twice": (twice, "called start_response twice without exc_info"),
}


@pytest.mark.parametrize("case", BAD)
def test_invalid_response_returns_502_and_logs_the_cause(case: str, caplog: pytest.LogCaptureFixture) -> None:
    app, text = BAD[case]
    visitor = visit(app, Visitor(request(path="/a\nb")))
    assert visitor.status == 502
    assert b"sent an invalid response" in visitor.body
    [record] = caplog.records
    assert (record.name, record.levelno, record.exc_info) == ("dws.app", logging.ERROR, None)
    assert record.getMessage().startswith("app shop: GET /shop/a%0Ab: ")
    assert text in record.getMessage()


class Text(str):
    __slots__ = ()


def test_str_subclasses_in_headers_are_converted_to_str() -> None:
    visitor = visit(answering(Text("200 OK"), [(Text("X-A"), Text("a")), ("X-B", "\tü")]))
    assert [type(text) for field in visitor.exchange.headers for text in field] == [str] * 4
    assert visitor.headers == {"x-a": "a", "x-b": "\tü"}


@pytest.mark.parametrize("error", [ValueError("secret"), SystemExit(3), KeyboardInterrupt(), GeneratorExit()])
def test_app_exception_returns_500_and_is_logged(
    error: BaseException, caplog: pytest.LogCaptureFixture
) -> None:
    def app(environ: dict[str, Any], start: START) -> list[bytes]:
        start("200 OK", TEXT)
        raise error

    visitor = visit(app)
    assert visitor.status == 500
    assert b"This app failed" in visitor.body
    assert b"secret" not in visitor.body
    assert "app shop: GET /shop/: the app failed (sending an error page)" in caplog.text
    assert f"{type(error).__name__}" in caplog.text


@pytest.mark.parametrize(
    ("more", "text"),
    [
        (ValueError("too late"), "ValueError: too late"),
        ("two", "of bytes, got str"),
        (None, "9, but the body has 3 bytes"),
    ],
)
def test_failure_during_streaming_aborts_the_response(
    more: Any, text: str, caplog: pytest.LogCaptureFixture
) -> None:
    closed = []

    def app(environ: dict[str, Any], start: START) -> Iterator[Any]:
        start("200 OK", [("Content-Length", "9")])
        try:
            yield b"one"
            if isinstance(more, Exception):
                raise more
            if more:
                yield more
        finally:
            closed.append(True)

    visitor = visit(app)
    assert visitor.parts == [b"one"]
    assert visitor.exchange.broken
    assert not visitor.exchange.ended
    assert closed
    assert "aborting the response" in caplog.text
    assert text in caplog.text


@pytest.mark.parametrize("parts", [(b"hello!!",), (b"he", b"llo", b"!!"), (b"hel", b"lo!!")])
def test_response_body_is_truncated_to_its_content_length(
    parts: tuple[bytes, ...], caplog: pytest.LogCaptureFixture
) -> None:
    for kind in (tuple, iter):
        caplog.clear()
        visitor = visit(answering(headers=[("Content-Length", "5")], parts=kind(parts)))
        assert visitor.body == b"hello"
        assert "exceeds its Content-Length of 5 and was truncated" in caplog.text
        assert len(caplog.records) == 1


def test_exception_after_the_last_byte_is_logged_and_response_stays_intact(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def app(environ: dict[str, Any], start: START) -> Iterator[bytes]:
        start("200 OK", [("Content-Length", "5")])
        yield b"hello"
        raise ValueError("after all")

    assert visit(app).body == b"hello"
    assert "the app failed (the response was already complete)" in caplog.text


def test_a_close_that_fails_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    class Parts(io.BytesIO):
        def close(self) -> None:
            raise SystemExit("closed")

    parts = Parts(b"hello")
    assert visit(answering(parts=parts)).body == b"hello"
    assert "app shop: GET /shop/: the response's close() method failed" in caplog.text
    io.BytesIO.close(parts)


def test_visitor_disconnect_closes_the_response_iterator(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "dws.app")
    visitor = Visitor(is_slow=True)
    closed = []

    def app(environ: dict[str, Any], start: START) -> Iterator[bytes]:
        start("200 OK", TEXT)
        try:
            while True:
                yield b"x" * ROOM_BYTES
        finally:
            closed.append(True)

    thread = threading.Thread(target=visit, args=(app, visitor))
    thread.start()
    until(lambda: visitor.exchange.has_parts, "the answer has begun")
    visitor.exchange.leave()
    thread.join(60)
    assert closed
    [record] = caplog.records
    assert (record.levelno, record.getMessage()) == (
        logging.DEBUG,
        "app shop: GET /shop/: the client disconnected before the response ended",
    )


def test_disconnect_during_upload_is_not_logged_as_an_app_failure(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def app(environ: dict[str, Any], start: START) -> list[bytes]:
        try:
            environ["wsgi.input"].read()
        except OSError as error:
            raise RuntimeError("the framework's own name for it") from error
        return []

    visitor = Visitor(request("POST", size=9, more=True), b"one")
    thread = threading.Thread(target=visit, args=(app, visitor))
    thread.start()
    visitor.exchange.leave()
    thread.join(60)
    assert caplog.records == []


def test_app_failure_is_logged_even_after_the_visitor_disconnects(caplog: pytest.LogCaptureFixture) -> None:
    visitor = Visitor()

    def app(environ: dict[str, Any], start: START) -> list[bytes]:
        visitor.exchange.leave()
        raise ValueError("a bug")

    visit(app, visitor)
    assert "ValueError: a bug" in caplog.text


def test_connection_header_is_removed_from_the_response() -> None:
    app = answering(headers=[("Connection", "keep-alive"), ("X-Kept", "1")])
    assert "connection" not in visit(app).headers and visit(app).headers["x-kept"] == "1"
