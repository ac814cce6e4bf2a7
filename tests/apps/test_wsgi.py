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
from tests.waiting import until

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


def test_the_environ_has_what_the_standard_asks_for() -> None:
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
def test_hosts_and_clients_are_told_from_their_ports(
    host: str, client: str, expected: tuple[str, ...]
) -> None:
    environ = environ_of(host=host, client=client)
    keys = ("SERVER_NAME", "SERVER_PORT", "REMOTE_ADDR", "REMOTE_PORT")
    assert tuple(environ[key] for key in keys) == expected


def test_a_field_with_an_underscore_is_left_out_alone_or_beside_others() -> None:
    for headers in (
        [("x_user", "root")],
        [("x_user", "root"), ("x-user", "me")],
        [("x_a", "1"), ("x_b", "2")],
    ):
        environ = environ_of(headers=headers)
        assert environ.get("HTTP_X_USER") == dict(headers).get("x-user")
        assert "" not in environ


def test_the_body_is_a_file_that_ends() -> None:
    def app(environ: dict[str, Any], start: START) -> list[bytes]:
        file = environ["wsgi.input"]
        read = [file.read(3), file.readline(2), file.readline(), *file.readlines(), file.read(), file.read(5)]
        start("200 OK", [])
        return [b"|".join(read), b"|", environ["CONTENT_LENGTH"].encode()]

    body = b"one, two\nthree\nfour"
    assert visit(app, Visitor(body=body)).body == b"one|, |two\n|three\n|four|||19"
    # of a size that nobody told beforehand, and yet it is all there
    assert visit(app, Visitor(request(size=-1), body)).body == b"one|, |two\n|three\n|four|||19"


def test_a_body_is_read_while_it_comes() -> None:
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


def test_a_large_body_is_read_at_once() -> None:
    def app(environ: dict[str, Any], start: START) -> list[bytes]:
        file = environ["wsgi.input"]
        start("200 OK", [])
        return [file.read(1), file.read()]

    visitor = Visitor(request("POST", size=300_000, more=True), b"a" * 100_000)
    visitor.exchange.feed(b"b" * 100_000, more=True)
    visitor.exchange.feed(b"c" * 100_000, more=False)
    assert visit(app, visitor).body == b"a" * 100_000 + b"b" * 100_000 + b"c" * 100_000


def test_apps_under_the_standards_validator() -> None:
    def app(environ: dict[str, Any], start: START) -> list[bytes]:
        body = environ["wsgi.input"].read(100)
        write = start("200 OK", TEXT)
        write(b"read ")
        return [body]

    assert visit(validator(app), Visitor(request("POST", size=4), b"body")).body == b"read body"
    assert visit(validator(hello)).body == b"hello"
    empty = validator(lambda environ, start: (start("304 Not Modified", []), [])[1])
    assert visit(empty).status == 304


def test_a_real_framework_reads_forms_and_answers() -> None:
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


def test_a_short_answer_goes_out_at_once() -> None:
    for parts in ([b"hello"], (b"he", b"llo"), iter([b"hello"]), [b"he", bytearray(b"llo")]):

        def app(environ: dict[str, Any], start: START, parts: Any = parts) -> Any:
            hello(environ, start)
            return parts

        visitor = visit(app)
        assert visitor.parts == [b"hello"]
        assert visitor.body == b"hello"
        assert visitor.headers == {"content-type": "text/plain", "content-length": "5"}


def test_what_was_written_comes_before_what_is_returned() -> None:
    def app(environ: dict[str, Any], start: START) -> list[bytes]:
        write = start("200 OK", [("Content-Length", "9")])
        write(b"one")
        write(b"two")
        return [b"end"]

    visitor = visit(app)
    assert visitor.parts == [b"one", b"two", b"end"]
    assert visitor.body == b"onetwoend"


def test_each_part_goes_out_when_it_is_yielded() -> None:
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


def test_both_ways_flow_at_once_and_each_waits_for_the_other() -> None:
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


def test_what_is_large_goes_out_in_parts_with_its_length() -> None:
    body = bytes(range(256)) * 8192
    visitor = visit(lambda environ, start: (start("200 OK", TEXT), [body, b"end"])[1])
    assert visitor.body == body + b"end"
    assert max(map(len, visitor.parts)) <= PART_BYTES
    assert visitor.headers["content-length"] == str(len(body) + 3)


def test_a_file_goes_out_in_large_blocks_and_is_closed() -> None:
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
def test_where_http_has_no_body_none_goes_out(method: str, status: str, length: str | None) -> None:
    for kind in (list, iter):

        def app(environ: dict[str, Any], start: START, kind: Any = kind) -> Any:
            start(status, [("Content-Length", "5")])
            return kind([b"hello"])

        visitor = visit(app, Visitor(request(method)))
        assert visitor.body == b""
        assert visitor.status == int(status[:3])
        assert visitor.headers.get("content-length") == length


def test_the_answer_to_head_has_the_length_that_get_would_have() -> None:
    def app(environ: dict[str, Any], start: START) -> list[bytes]:
        start("200 OK", TEXT)
        return [b"hello"]

    visitor = visit(app, Visitor(request("HEAD")))
    assert visitor.body == b""
    assert visitor.headers["content-length"] == "5"


def test_an_endless_answer_to_head_ends() -> None:
    def app(environ: dict[str, Any], start: START) -> Iterator[bytes]:
        start("200 OK", TEXT)
        while True:
            yield b"tick"

    assert visit(app, Visitor(request("HEAD"))).body == b""


def test_an_error_replaces_an_answer_that_has_not_gone_out() -> None:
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
def test_a_bad_answer_is_502_and_its_author_is_told(case: str, caplog: pytest.LogCaptureFixture) -> None:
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


def test_what_is_derived_from_str_goes_out_as_str() -> None:
    visitor = visit(answering(Text("200 OK"), [(Text("X-A"), Text("a")), ("X-B", "\tü")]))
    assert [type(text) for field in visitor.exchange.headers for text in field] == [str] * 4
    assert visitor.headers == {"x-a": "a", "x-b": "\tü"}


@pytest.mark.parametrize("error", [ValueError("secret"), SystemExit(3), KeyboardInterrupt(), GeneratorExit()])
def test_an_app_that_raises_is_500_with_its_traceback_in_the_log(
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
def test_an_answer_that_fails_on_its_way_breaks_off(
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
def test_an_answer_is_cut_at_its_length(parts: tuple[bytes, ...], caplog: pytest.LogCaptureFixture) -> None:
    for kind in (tuple, iter):
        caplog.clear()
        visitor = visit(answering(headers=[("Content-Length", "5")], parts=kind(parts)))
        assert visitor.body == b"hello"
        assert "exceeds its Content-Length of 5 and was truncated" in caplog.text
        assert len(caplog.records) == 1


def test_an_app_goes_on_to_its_own_end_after_the_last_byte(caplog: pytest.LogCaptureFixture) -> None:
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


def test_a_visitor_who_leaves_ends_the_answer(caplog: pytest.LogCaptureFixture) -> None:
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


def test_a_visitor_who_leaves_during_the_upload_is_no_failure_of_the_app(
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


def test_a_failure_of_the_app_is_told_though_the_visitor_has_left(caplog: pytest.LogCaptureFixture) -> None:
    visitor = Visitor()

    def app(environ: dict[str, Any], start: START) -> list[bytes]:
        visitor.exchange.leave()
        raise ValueError("a bug")

    visit(app, visitor)
    assert "ValueError: a bug" in caplog.text


def test_fields_of_the_connection_are_left_out() -> None:
    app = answering(headers=[("Connection", "keep-alive"), ("X-Kept", "1")])
    assert "connection" not in visit(app).headers and visit(app).headers["x-kept"] == "1"
