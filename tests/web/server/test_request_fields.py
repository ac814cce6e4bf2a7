"""The known fields of a request always agree with its decoded headers."""

from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import asdict

from dws.web.server.exchange import Exchange
from dws.web.server.parser import RequestParser
from dws.web.server.request_fields import text_of

NAMES = st.sampled_from(
    ["Cookie", "cookie", "RANGE", "If-None-Match", "if-match", "Accept", "Range2", "X-Other"]
)
VALUES = st.sampled_from([b"", b"a", b'"x" ', b"a: b\t", b"\xe4"])


def parsed(*pieces: bytes) -> Exchange:
    parser = RequestParser(SimpleNamespace())
    for piece in pieces:
        parser.feed(piece)
    return parser.requests[0]


@given(st.lists(st.tuples(NAMES, VALUES), max_size=6), st.integers(0, 120))
def test_known_fields_agree_with_the_headers(lines: list[tuple[str, bytes]], split_at: int) -> None:
    fields = b"".join(b"%b: %b\r\n" % (name.encode(), value) for name, value in lines)
    head = b"GET / HTTP/1.1\r\n%bHost: h \r\n\r\n" % fields
    request = parsed(head[:split_at], head[split_at:])
    assert request.refusal is None
    assert set(request.headers) == {"host", *(name.lower() for name, _ in lines)}
    for name, value in asdict(request.known).items():
        assert (None if value is None else text_of(value)) == request.headers.get(name.replace("_", "-"))


def test_the_host_of_an_absolute_target_replaces_the_host_header() -> None:
    request = parsed(b"GET http://a.example/x HTTP/1.1\r\nHost: b.example\r\n\r\n")
    assert (request.known.host, request.headers["host"], request.path) == (b"a.example", "a.example", "/x")


@pytest.mark.parametrize("second", [b"Host", b"host"])
def test_a_repeated_host_header_is_refused_and_can_be_logged(second: bytes) -> None:
    request = parsed(b"GET /x HTTP/1.1\r\nHost: a\r\nUser-Agent: u\r\n%b: b\r\n\r\n" % second)
    assert (request.refusal.status, request.headers["user-agent"]) == (400, "u")
