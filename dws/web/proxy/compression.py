"""Compresses the text responses of apps and proxies while they pass through.

Each part of a stream is compressed and sent by itself, so nothing is delayed, and a stream that waits holds
no compressor.
"""

import struct
import zlib
from typing import Final

import zstandard

from dws.protocol.app_streams import is_event_stream
from dws.protocol.limits import KIB
from dws.web.base.content.conditional import add_vary
from dws.web.base.content.encodings import accepted_encodings, is_compressible
from dws.web.base.transfers.resources import in_thread
from dws.web.server.exchange import Exchange
from dws.web.server.headers import WITHOUT_BODY, Headers

#: The end of a compressed response's ETag. It is removed from conditions, so the app sees its own ETags.
ETAG_SUFFIXES: Final = {"gzip": '-dws-gzip"', "zstd": '-dws-zstd"'}
#: These responses are not cached, so the levels are fast ones.
_GZIP_LEVEL: Final = 3
_ZSTD: Final = zstandard.ZstdCompressor(3)
#: A larger part would hold up the event loop for more than half a millisecond.
_INLINE_MAX_BYTES: Final = 32 * KIB
_GZIP_HEADER: Final = b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x00\xff"
_LAST_BLOCK: Final = b"\x03\x00"
#: The headers that would be wrong for the compressed body.
_OF_PLAIN_BODY: Final = frozenset(
    {"content-length", "accept-ranges", "content-md5", "digest", "content-digest", "repr-digest"}
)


class GzipStream:
    """One gzip member, which consists of independent runs of deflate blocks."""

    def __init__(self, owner: str = "") -> None:
        self._owner = owner
        self._start = _GZIP_HEADER
        self._checksum = self._size_bytes = 0

    async def encode(self, part: bytes, more: bool) -> bytes:
        """Return the compressed form of the next part. This needs no asyncio task."""
        if len(part) > _INLINE_MAX_BYTES:
            return await in_thread(self._owner, self.encode_now, part, more)
        return self.encode_now(part, more)

    def encode_now(self, part: bytes, more: bool) -> bytes:
        encoded, self._start = self._start, b""
        if part:
            compressor = zlib.compressobj(_GZIP_LEVEL, wbits=-zlib.MAX_WBITS)
            encoded += compressor.compress(part) + compressor.flush(zlib.Z_SYNC_FLUSH)
            self._checksum, self._size_bytes = zlib.crc32(part, self._checksum), self._size_bytes + len(part)
        if not more:
            encoded += _LAST_BLOCK + struct.pack("<II", self._checksum, self._size_bytes & 0xFFFFFFFF)
        return encoded


def compress_whole(request: Exchange, status: int, headers: Headers, body: bytes) -> tuple[Headers, bytes]:
    """Return the headers and the body to send for a response of one part. Header names are in lower case."""
    if status == 304:
        return _not_modified(request, headers), body
    headers, encoding = _negotiate(request, status, headers, len(body), ("zstd", "gzip"))
    if encoding:
        body = _ZSTD.compress(body) if encoding == "zstd" else GzipStream().encode_now(body, more=False)
    return headers, body


def compress_stream(
    request: Exchange, status: int, headers: Headers, owner: str = ""
) -> tuple[Headers, GzipStream | None]:
    """Return the headers to send for a response of several parts, and its encoder if it needs one.

    The encoder uses `owner`'s share of the threads.
    """
    if is_event_stream(headers):
        return headers, None
    length = next((int(value) for name, value in headers if name == "content-length"), _INLINE_MAX_BYTES)
    headers, encoding = _negotiate(request, status, headers, length, ("gzip",))
    return headers, GzipStream(owner) if encoding else None


def _negotiate(
    request: Exchange, status: int, headers: Headers, size_bytes: int, offered: tuple[str, ...]
) -> tuple[Headers, str]:
    fields = dict(headers)
    if (
        not is_compressible(fields.get("content-type", ""), size_bytes)
        or status in WITHOUT_BODY
        or "content-encoding" in fields
        or "content-range" in fields
        or any(name == "cache-control" and "no-transform" in value.lower() for name, value in headers)
    ):
        return headers, ""
    encoding = next((it for it in accepted_encodings(request.known.accept_encoding) if it in offered), "")
    headers = _of_variant(headers, encoding)
    return [*headers, ("content-encoding", encoding)] if encoding else headers, encoding


def _not_modified(request: Exchange, headers: Headers) -> Headers:
    """Return a 304's headers as the client's copy has them, because they replace those (RFC 9110, 15.4.5)."""
    fields, held = dict(headers), request.headers.get("if-none-match", "")
    etag = fields.get("etag", '"').removeprefix("W/")
    accepted = [it for it in accepted_encodings(request.known.accept_encoding) if it in ETAG_SUFFIXES]
    encoding = next((it for it in accepted if etag[:-1] + ETAG_SUFFIXES[it] in held), "")
    # A 304 has no media type. Only a plain copy at a client that accepts an encoding rules compression out.
    may_lose_vary = "vary" in fields and not (accepted and held)
    return _of_variant(headers, encoding) if encoding or may_lose_vary else headers


def _of_variant(headers: Headers, encoding: str) -> Headers:
    """Return the Vary, the ETag and the other headers for an encoding, or with "" for the plain body."""
    if not any(name == "vary" and "accept-encoding" in value.lower() for name, value in headers):
        headers = add_vary("Accept-Encoding", headers)
    if not encoding:
        return headers
    return [
        (name, value[:-1] + ETAG_SUFFIXES[encoding] if name == "etag" and value.endswith('"') else value)
        for name, value in headers
        if name not in _OF_PLAIN_BODY
    ]
