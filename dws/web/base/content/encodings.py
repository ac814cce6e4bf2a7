"""Content encoding: Accept-Encoding negotiation, compressible types and compression, as pure functions."""

import gzip
from functools import lru_cache
from typing import Final

import brotli
import zstandard
from werkzeug.datastructures import Accept
from werkzeug.http import parse_accept_header

from dws.sdk.inputs.content_types import bare_type, is_text
from dws.web.server.request_fields import text_of

#: Supported encodings, best compression first.
ENCODINGS: Final = ("br", "zstd", "gzip")

#: A longer Accept-Encoding header is ignored. Browsers send about 30 characters.
_FIELD_MAX: Final = 1_000
#: Below this size, compression saves less than its headers cost, and the page fits in one packet anyway.
_SIZE_MIN: Final = 256

# Compressing 1 MiB takes 20 to 100 ms. The next levels take up to twice as long and save only a few percent.
# High zstd levels also need a larger window than browsers support (RFC 9659).
_BR_QUALITY: Final = 5
_ZSTD_LEVEL: Final = 9
_GZIP_LEVEL: Final = 5

# Compressible types besides text. Most images, WOFF, PDF and office documents are already compressed.
_COMPRESSIBLE: Final = frozenset(
    {
        "application/postscript", "application/rtf", "application/sql", "application/toml",
        "application/vnd.ms-fontobject", "application/wasm", "application/x-ndjson", "application/x-sh",
        "application/x-tex", "application/xml-dtd", "application/yaml", "font/collection", "font/otf",
        "font/ttf", "image/bmp", "image/vnd.microsoft.icon", "image/x-icon", "model/mtl", "model/obj",
    }
)  # fmt: skip


def accepted_encodings(accept_encoding: bytes | None) -> tuple[str, ...]:
    """Return the encodings that the client accepts, best first (RFC 9110, 12.5.3).

    The result is empty if the header is absent, because such a client may support none. If no encoding
    matches, the page is sent uncompressed, even if the client forbids that with `identity;q=0`.
    """
    if accept_encoding is None or len(accept_encoding) > _FIELD_MAX:
        return ()
    return _parse_accepted(accept_encoding)


# Browsers send the same few values with every request.
@lru_cache(256)
def _parse_accepted(field: bytes) -> tuple[str, ...]:
    qualities = {coding.lower(): quality for coding, quality in parse_accept_header(text_of(field), Accept)}
    others = qualities.get("*", 0)
    accepted = {each: qualities.get(each, others) for each in ENCODINGS}
    if "gzip" not in qualities:
        accepted["gzip"] = qualities.get("x-gzip", others)
    least = qualities.get("identity", 0)
    acceptable = [each for each in ENCODINGS if accepted[each] and accepted[each] >= least]
    # The sort is stable, so encodings of equal quality keep the server's order.
    return tuple(sorted(acceptable, key=accepted.__getitem__, reverse=True))


def is_compressible(content_type: str, size: int = _SIZE_MIN) -> bool:
    return size >= _SIZE_MIN and _is_compressible_type(content_type)


@lru_cache(256)
def _is_compressible_type(content_type: str) -> bool:
    return is_text(content_type) or bare_type(content_type) in _COMPRESSIBLE


def compress(body: bytes, encoding: str) -> bytes:
    """Compress `body` with one of ENCODINGS. Run this in a thread: it is slow, and it releases the GIL."""
    if encoding == "br":
        encoded: bytes = brotli.compress(body, quality=_BR_QUALITY)
        return encoded
    if encoding == "zstd":
        return zstandard.ZstdCompressor(_ZSTD_LEVEL).compress(body)
    if encoding == "gzip":
        return gzip.compress(body, _GZIP_LEVEL, mtime=0)
    raise ValueError(f"unsupported encoding: {encoding!r}")
