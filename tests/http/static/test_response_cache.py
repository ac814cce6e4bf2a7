"""Which requests get an answer that was given before, and which go the long way."""

import asyncio
import re
from collections.abc import Iterator

import pytest

from dws.http.static import response_cache
from tests.httpd.test_connection import Wire, ask

A, B = ask("GET /a"), ask("GET /b")


@pytest.fixture
def wire() -> Iterator[Wire]:
    """/a was asked for once."""
    with asyncio.Runner() as runner:
        made = Wire(runner.get_loop())
        assert answers(made, A) == "first"
        yield made


def answers(wire: Wire, *parts: str) -> str:
    wire.out = b""
    return " ".join(re.findall(r"first|again|GET /a|(?<=HTTP/1.1 )4\d\d|\$", wire.send(*parts)))


@pytest.mark.parametrize(
    ("parts", "expected"),
    [
        ([A, B, B, A], "again first again again"),
        ([ask("GET /a", "Cookie: x")] * 2, "again again"),
        ([ask("GET /a?x")], "first"),
        ([ask("GET /a", "Accept-Encoding: br")], "first"),
        ([A.replace("Host: h", "Host: other")], "first"),
        ([ask("GET /a", "Range: bytes=0-1")] * 2, "first first"),
        ([ask("GET /a", 'If-None-Match: "x"')] * 2, "first first"),
        ([ask("GET /a", "Connection: close"), A], "first $"),
        ([A + A] * 2, "first first first first"),
        ([ask("PUT /echo", f"Content-Length: {len(A)}"), A], "GET /a"),
        ([A[:-2], A], "400 $"),
        ([ask("GET /held"), A], ""),
    ],
)
def test_only_a_plain_get_that_is_next_is_replayed(wire: Wire, parts: list[str], expected: str) -> None:
    assert answers(wire, *parts) == expected


@pytest.mark.parametrize("asked", [A, ask("GET /a", "Cookie: x")])
def test_a_change_and_the_end_of_the_lease_end_it(wire: Wire, asked: str) -> None:
    wire.app.now += 1
    assert answers(wire, asked, asked, B) == "first again first"
    wire.app.response_cache.forget(["/a"])
    assert answers(wire, asked, B) == "first again"
    wire.app.response_cache.clear()
    assert answers(wire, asked, B) == "first first"


def test_it_is_logged_with_its_own_visitors_fields(wire: Wire) -> None:
    assert answers(wire, ask("GET /b", "User-Agent: ann"), ask("GET /a", "User-Agent: ann")) == "first again"
    assert '"GET /a HTTP/1.1" 200 5 "-" "ann"' in wire.app.lines[-1]


def test_nothing_is_written_to_a_client_that_takes_nothing(wire: Wire) -> None:
    wire.connection.pause_writing()
    assert answers(wire, A) == ""


def test_endless_queries_take_bounded_memory(wire: Wire, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(response_cache, "LINES_MAX_BYTES", 10_000)
    answers(wire, *(ask(f"GET /b?{number}") for number in range(10)))
    assert answers(wire, A) == "first"
