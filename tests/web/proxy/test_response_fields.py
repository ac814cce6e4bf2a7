"""What is forwarded of a response's header fields, with and without decoding them."""

import pytest

from dws.web.base.content.conditional import private_headers
from dws.web.proxy.connection import ResponseFields, _cached_layout
from dws.web.server.headers import response_head


@pytest.mark.parametrize(
    ("received", "forwarded"),
    [
        ("", ""),
        ("A: 1|Connection: close|A: %s|X%b: \xe9|e: ", "A: 1|A: %s|X%b: \xe9|e: |"),
        ("Date: today|Keep-Alive: 5|Transfer-Encoding: chunked|ETAG: 1", "ETAG: 1|"),
        ("Connection: keep-alive|X-Hop: 1", "X-Hop: 1|"),
        ("Connection: X-Hop|X-Hop: 1", ""),
        ("Connection: close|X-Hop: 1|connection: x-hop|Content-Length: 7", ""),
    ],
)  # fmt: skip
def test_serialized_head_equals_that_of_the_decoded_headers(received, forwarded):
    fields = ResponseFields(
        [it.encode("latin-1") for line in received.split("|") if line for it in line.split(": ")]
    )
    expected = f"HTTP/1.1 200 OK|{forwarded}Content-Length: 7|".replace("|", "\r\n").encode("latin-1")
    assert fields.head(200, 7).lines == expected
    spelled = [(fields.spelling[name], value) for name, value in fields.headers()]
    assert response_head(200, spelled, 7).lines.lower() == expected.lower()


@pytest.mark.parametrize(
    "received", ["A: 1 ", "Cache-Control: public|CDN-Cache-Control: public|A: 1", "cache-control: No-Store"]
)
def test_private_head_equals_that_of_the_decoded_private_headers(received):
    fields = ResponseFields([it.encode() for line in received.split("|") for it in line.split(": ")])
    spelled = [(fields.spelling[name], value) for name, value in private_headers(fields.headers())]
    assert fields.head(200, 7, is_private=True).lines.lower() == response_head(200, spelled, 7).lines.lower()


def test_upstream_cannot_fill_the_memory_with_layouts_of_many_fields():
    before = _cached_layout.cache_info()
    fields = ResponseFields([it for number in range(1000) for it in (b"x%d" % number, b"1")])
    assert (len(fields.headers()), _cached_layout.cache_info()) == (1000, before)
