"""Compressed representations of pages: which a client takes, which pages gain by it, and how they are made.

What lives here: pure functions. What must not: what is kept of the results, and for how long.
"""

import gzip
from functools import lru_cache
from typing import Final

import brotli
import zstandard
from werkzeug.datastructures import Accept
from werkzeug.http import parse_accept_header

from dws.nodes.content_types import bare_type, is_text

#: By how small they make a page, the smallest first.
ENCODINGS: Final = ("br", "zstd", "gzip")

#: Browsers send some 30 characters. What is longer than this is not read.
_FIELD_MAX: Final = 1_000
#: Below this, what is saved is less than the headers that tell of it, and fits into the same packet.
_SIZE_MIN: Final = 256

# A MiB takes 20 to 100 ms. The next levels take up to twice as long, and save a few percent. High levels of
# zstd would also want a larger window than browsers have (RFC 9659).
_BR_QUALITY: Final = 5
_ZSTD_LEVEL: Final = 9
_GZIP_LEVEL: Final = 5

# Besides text. Not here: what is compressed as it is, such as most images, WOFF, PDF and office documents.
_COMPRESSIBLE: Final = frozenset(
    {
        "application/postscript", "application/rtf", "application/sql", "application/toml",
        "application/vnd.ms-fontobject", "application/wasm", "application/x-ndjson", "application/x-sh",
        "application/x-tex", "application/xml-dtd", "application/yaml", "font/collection", "font/otf",
        "font/ttf", "image/bmp", "image/vnd.microsoft.icon", "image/x-icon", "model/mtl", "model/obj",
    }
)  # fmt: skip


def wanted(accept_encoding: str | None) -> tuple[str, ...]:
    """The encodings that the client takes, the best first (RFC 9110, 12.5.3).

    None if the field is absent: a client that does not speak of encodings may know none. Where none fits, a
    page is sent as it is, even to a client that forbids that by `identity;q=0`.
    """
    if accept_encoding is None or len(accept_encoding) > _FIELD_MAX:
        return ()
    return _wanted(accept_encoding)


# Browsers send the same few values with every request.
@lru_cache(256)
def _wanted(field: str) -> tuple[str, ...]:
    qualities = {coding.lower(): quality for coding, quality in parse_accept_header(field, Accept)}
    others = qualities.get("*", 0)
    taken = {each: qualities.get(each, others) for each in ENCODINGS}
    if "gzip" not in qualities:
        taken["gzip"] = qualities.get("x-gzip", others)
    least = qualities.get("identity", 0)
    acceptable = [each for each in ENCODINGS if taken[each] and taken[each] >= least]
    # The sort is stable: what the client likes as much stays in our order.
    return tuple(sorted(acceptable, key=taken.__getitem__, reverse=True))


def is_compressible(content_type: str, size: int = _SIZE_MIN) -> bool:
    """Whether a page of this type and size is worth compressing."""
    return size >= _SIZE_MIN and (is_text(content_type) or bare_type(content_type) in _COMPRESSIBLE)


def compress(body: bytes, encoding: str) -> bytes:
    """For a thread: it takes a while, and not Python's lock. `encoding` is one of ENCODINGS."""
    if encoding == "br":
        encoded: bytes = brotli.compress(body, quality=_BR_QUALITY)
        return encoded
    if encoding == "zstd":
        return zstandard.ZstdCompressor(_ZSTD_LEVEL).compress(body)
    if encoding == "gzip":
        return gzip.compress(body, _GZIP_LEVEL, mtime=0)
    raise ValueError(f"no such encoding: {encoding!r}")
