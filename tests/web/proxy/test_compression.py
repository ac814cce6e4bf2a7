"""The compression of responses that pass through."""

import asyncio
import gzip
import zlib
from types import SimpleNamespace

import pytest
import zstandard

from dws.web.proxy.compression import compress_stream, compress_whole
from dws.web.server.request_fields import known_fields

TEXT, JSON = b"a line of text\n" * 100, ("content-type", "application/json")


def request(accepted="gzip, deflate, br, zstd", held=""):
    known = known_fields({"accept-encoding": accepted})
    return SimpleNamespace(known=known, headers={"if-none-match": held})


@pytest.mark.parametrize(("encoding", "decode"), [("gzip", gzip.decompress), ("zstd", zstandard.decompress)])
def test_text_is_compressed_and_gets_an_etag_of_its_own(encoding, decode):
    given = [JSON, ("etag", '"7"'), ("accept-ranges", "bytes"), ("vary", "Cookie")]
    headers, body = compress_whole(request(encoding), 200, given, TEXT)
    assert decode(body) == TEXT
    assert dict(headers) == {
        "content-type": JSON[1], "etag": f'"7-dws-{encoding}"', "vary": "Cookie, Accept-Encoding",
        "content-encoding": encoding,
    }  # fmt: skip


@pytest.mark.parametrize(
    ("status", "headers", "body"),
    [
        (200, [("content-type", "image/png")], TEXT),
        (200, [JSON], b"{}"),
        (200, [JSON, ("content-encoding", "br")], TEXT),
        (200, [JSON, ("cache-control", "No-Transform")], TEXT),
        (206, [JSON, ("content-range", "bytes 0-1499/9000")], TEXT),
    ],
)
def test_other_responses_stay_as_they_are(status, headers, body):
    assert compress_whole(request(), status, headers, body) == (headers, body)


def test_client_that_accepts_no_encoding_gets_plain_text_that_varies():
    assert compress_whole(request(None), 200, [JSON], TEXT) == ([JSON, ("vary", "Accept-Encoding")], TEXT)


@pytest.mark.parametrize("etag", ['"7"', 'W/"7"'])
@pytest.mark.parametrize("accepted", ["gzip", "gzip, zstd", None])
@pytest.mark.parametrize("media_type", [JSON, ("content-type", "image/png")])
def test_304_has_the_etag_and_vary_of_the_200(etag, accepted, media_type):
    given = [("etag", etag), ("vary", "Cookie")]
    first = dict(compress_whole(request(accepted), 200, [media_type, *given], TEXT)[0])
    second = dict(compress_whole(request(accepted, f'"6-dws-zstd", {first["etag"]}'), 304, given, b"")[0])
    # Without an encoding, nothing tells a text from an image, and a needless Vary is the safe error.
    assert second == {"etag": first["etag"], "vary": first["vary"] if accepted else "Cookie, Accept-Encoding"}


def test_each_part_of_a_stream_can_be_decoded_at_once():
    async def main():
        headers, encoder = compress_stream(request(), 200, [JSON, ("content-length", "999999")])
        assert dict(headers).keys() == {"content-type", "vary", "content-encoding"}
        decoder = zlib.decompressobj(wbits=31)
        for part, more in [(b"", True), (b"a", True), (TEXT * 100, True), (TEXT, False)]:
            assert decoder.decompress(await encoder.encode(part, more)) == part
        assert decoder.eof

    asyncio.run(main())
