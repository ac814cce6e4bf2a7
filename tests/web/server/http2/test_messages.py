"""Requests and responses over HTTP/2, frame by frame."""

import pytest
from hyperframe.frame import DataFrame, RstStreamFrame

from dws.protocol.limits import KIB
from dws.web.server.http2 import DISCARD_S

INTERNAL_ERROR = "500 internal server error; see the server log $"
UNKNOWN_METHOD = "501 unsupported HTTP method $"
TOO_LARGE = "431 request line and headers too large (limit: 65,536 bytes) $"


@pytest.mark.parametrize(
    ("request_line", "fields", "pseudo", "expected"),
    [
        ("GET /now", [], {}, "200 now $"),
        ("GET /n%6Fw?a#b", [], {}, "200 now $"),
        ("GET /ä?ö", [], {}, "200 %C3%B6 $"),
        ("HEAD /now", [], {}, "200 $"),
        ("GET /304", [], {}, "304 $"),
        ("OPTIONS *", [], {}, "200 $"),
        ("GET /stream", [], {}, "200 abc $"),
        ("HEAD /stream", [], {}, "200 $"),
        ("GET /stream?2", [], {}, "200 ab $"),
        ("GET /stream?4", [], {}, "200 abc !2"),
        ("GET /broken", [], {}, "200 abc !2"),
        ("GET /fault", [], {}, INTERNAL_ERROR),
        ("GET /silent", [], {}, INTERNAL_ERROR),
        ("GET /split", [], {}, INTERNAL_ERROR),
        ("BREW /now", [], {}, UNKNOWN_METHOD),
        ("get /now", [], {}, UNKNOWN_METHOD),
        ("CONNECT -", [], {"scheme": None, "path": None}, UNKNOWN_METHOD),
        ("GET /now", [("host", "H")], {}, "200 now $"),
        ("GET /now", [("host", "h")], {"authority": None}, "200 now $"),
        ("GET /now", [("host", "other")], {}, "400 the Host header differs from the :authority field $"),
        (
            "GET /",
            [],
            {"authority": "h:x"},
            "400 the Host header is not a valid ASCII host name or address $",
        ),
        ("GET now", [], {"scheme": "ftp"}, "400 the request's scheme is neither https nor http $"),
        ("GET /now", [("x", "a" * 33 * KIB)] * 2, {}, TOO_LARGE),
        ("GET /now", [("x", "a" * 4000)] * 10_000, {}, "!2"),
    ],
)
def test_request_gets_its_answer_and_leaves_the_connection_usable(
    peer, request_line, fields, pseudo, expected
):
    assert peer.ask(request_line, *fields, **pseudo).summary == expected
    assert peer.ask("GET /now").summary == "200 now $"


@pytest.mark.parametrize(
    ("request_line", "fields", "pseudo"),
    [
        ("GET /now", [("host", "h"), ("host", "other")], {}),
        ("GET /now", [], {"authority": None}),
        ("GET /now", [], {"method": None}),
        ("GET now", [], {}),
        ("GET /now", [("Upper", "a")], {}),
        ("GET /now", [("x", "a\r\ny: b")], {}),
        ("GET /now", [("x", "a\0b")], {}),
        ("GET /now", [("transfer-encoding", "chunked")], {}),
        ("PUT /", [("content-length", "5")], {}),
    ],
)
def test_malformed_request_is_a_protocol_error(peer, request_line, fields, pseudo):
    response = peer.ask(request_line, *fields, **pseudo)
    # Depending on its version, nghttp2 ends the stream or the connection.
    assert (response.summary, [code for _, code in peer.goaways]) in [("!1", []), ("", [1])]


def test_handler_sees_the_fields_of_an_http1_request(peer):
    peer.ask("PUT /held", ("cookie", "a=1"), ("x", " y "), ("cookie", "b=2"), has_body=True, authority="h:8")
    (exchange,) = peer.app.held
    expected = {"cookie": "a=1; b=2", "x": "y", "host": "h:8", "transfer-encoding": "chunked"}
    assert dict(exchange.headers.items()) == expected
    assert (exchange.known.cookie, exchange.scheme) == (b"a=1; b=2", "https")


def test_response_fields_are_valid_in_http2(peer):
    response = peer.ask("GET /held")
    peer.app.held[0].extra_lines = b"x-id: 7\r\n"
    fields = [("Set-Cookie", " a:1 "), ("Connection", "close"), ("Set-Cookie", "b" * 3000), ("x", "")]
    peer.app.held[0].response_str(299, fields, "hi")
    peer.send()
    assert [it for it in response.heads[0] if it[0] != "date"] == [
        (":status", "299"), ("set-cookie", "a:1"), ("set-cookie", "b" * 3000), ("x", ""),
        ("content-length", "2"), ("x-id", "7"),
    ]  # fmt: skip


def test_upload_can_wait_for_continue_and_end_with_trailers(peer):
    response = peer.ask("PUT /", ("expect", "100-continue"), has_body=True)
    assert response.summary == "100"
    peer.send(DataFrame(1, b"ab", flags=["PADDED"], pad_length=9), peer.fields(1, [("x", "y")]))
    assert response.summary == "100 200 ab $"


def test_body_is_discarded_for_a_while_after_an_early_response(peer):
    finished, endless = peer.ask("PUT /now", has_body=True), peer.ask("PUT /now", has_body=True)
    assert not peer.upload(1, bytes(500 * KIB))
    assert finished.summary == endless.summary == "200 now $"
    peer.after(DISCARD_S + 1)
    assert (finished.summary, endless.summary) == ("200 now $", "200 now $ !0")


@pytest.mark.parametrize(
    "ending",
    [RstStreamFrame(1, 0), DataFrame(1, flags=["END_STREAM"]), DataFrame(1, b"cdef", flags=["END_STREAM"])],
    ids=["reset", "too short", "too long"],
)
def test_body_of_the_wrong_length_never_looks_complete(peer, ending):
    peer.ask("PUT /held", ("content-length", "4"), has_body=True)
    peer.send(DataFrame(1, b"ab"), ending)
    (exchange,) = peer.app.held
    assert exchange.unread == b"ab"
    assert not exchange.is_received and not exchange.is_awaited() and exchange.connection.left.is_set()


def test_handler_aborts_only_its_own_stream(peer):
    aborted, other = peer.ask("GET /held"), peer.ask("GET /held")
    peer.app.held[0].connection.abort()
    peer.app.held[1].response_str(200, [], "fine")
    peer.send()
    assert (aborted.summary, other.summary) == ("!2", "200 fine $")
