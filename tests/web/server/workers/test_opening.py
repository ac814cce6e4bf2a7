"""Finding the host name in the first bytes of a connection."""

import asyncio
import socket
import ssl

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dws.web.server.server import run_loop
from dws.web.server.workers import OPENING_MAX_BYTES, Opening, parse_opening, peek_opening
from tests.support.waiting import WITHIN_S


def client_hello(name: str) -> bytes:
    output = ssl.MemoryBIO()
    session = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), output, server_hostname=name)
    with pytest.raises(ssl.SSLWantReadError):
        session.do_handshake()
    return output.read()


def in_records(hello: bytes, size_bytes: int) -> bytes:
    parts = (hello[at : at + size_bytes] for at in range(5, len(hello), size_bytes))
    return b"".join(hello[:3] + len(part).to_bytes(2) + part for part in parts)


HELLO = client_hello("S3.a.test")
CASES = {
    "TLS": (HELLO, Opening("s3.a.test")),
    "several records": (in_records(HELLO, 150), Opening("s3.a.test")),
    "too many records": (in_records(HELLO, 1)[: 16 * 6], Opening()),
    "no server name": (client_hello("127.0.0.1"), Opening()),
    "HTTP": (b"PUT /a?b HTTP/1.1\r\nX-Host: x\r\nhOST: S3.a.test.:80\r\n", Opening("s3.a.test", "/a")),
    "no Host header": (b"GET / HTTP/1.0\r\n\r\n", Opening("", "/")),
    "long head": (b"GET /".ljust(OPENING_MAX_BYTES, b"a"), Opening()),
    "other protocol": (b"SSH-2.0\r\n", Opening()),
    "binary": (b"\xff", Opening()),
}


@pytest.mark.parametrize(("data", "expected"), CASES.values(), ids=CASES)
def test_opening_is_known_with_its_last_byte(data, expected):
    assert all(parse_opening(data[:end]) is None for end in range(1, len(data)))
    assert parse_opening(data) == parse_opening(data + b"Host: other\r\n") == expected


@given(st.integers(0, 200), st.binary(min_size=1))
def test_damaged_hello_is_decided_within_the_size_limit(at, damage):
    data = HELLO[:at] + damage + HELLO[at + len(damage) :]
    assert parse_opening(data.ljust(OPENING_MAX_BYTES)) is not None


@pytest.mark.parametrize(
    ("act", "timeout_s", "expected"),
    [
        (lambda client: client.sendall(HELLO[9:]), WITHIN_S, Opening("s3.a.test")),
        (lambda client: client.close(), WITHIN_S, None),
        (lambda client: None, 0.01, Opening()),
    ],
    ids=["continues", "leaves", "stalls"],
)
def test_peek_waits_for_a_second_segment_and_consumes_nothing(act, timeout_s, expected):
    async def peek():
        asyncio.get_running_loop().call_soon(act, client)
        assert await peek_opening(accepted, timeout_s) == expected

    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as accepted,
    ):
        client.sendall(HELLO[:9])
        run_loop(peek())
        assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT) == 1
        assert accepted.recv(9) == HELLO[:9]
