"""Encoding of a page's user metadata ("extra"): string pairs that the cluster stores with it.

Messages, stores and the catalog hold the metadata as a msgpack map sorted by key. Equal metadata therefore
has equal bytes, and its size limit is a simple length check. Empty metadata is encoded as zero bytes.
"""

from collections.abc import Mapping
from typing import Final
from urllib.parse import parse_qsl

import msgspec

from dws.errors import BadRequest, OverBound
from dws.protocol.limits import EXTRA_MAX_BYTES

#: The key of a version's S3 tags, which are the only metadata that can change without a new version.
TAGS: Final = "x-amz-tagging"

_encode = msgspec.msgpack.Encoder(order="sorted").encode
_decode = msgspec.msgpack.Decoder(dict[str, str]).decode


def pack_extra(pairs: object) -> bytes:
    """Encode user metadata. Raise TypeError, OverBound if it is too large, or BadRequest if not UTF-8."""
    if not isinstance(pairs, Mapping):
        raise TypeError(f"extra: expected a mapping of str to str, got {type(pairs).__name__}")
    for name, text in pairs.items():
        if not (isinstance(name, str) and isinstance(text, str)):
            raise TypeError(f"extra: keys and values must be str, got {name!r:.80}: {text!r:.80}")
    try:
        # msgspec rejects subclasses of str, which some web frameworks use for headers.
        packed = _encode({str(name): str(text) for name, text in pairs.items()}) if pairs else b""
    except UnicodeEncodeError as error:
        raise BadRequest(f"extra: {error.object[:80]!r} is not UTF-8") from None
    if len(packed) > EXTRA_MAX_BYTES:
        raise OverBound(f"extra metadata is too large: {len(packed):,} bytes (limit: {EXTRA_MAX_BYTES:,})")
    return packed


def unpack_extra(packed: bytes) -> dict[str, str]:
    return _decode(packed) if packed else {}


def tags_in(packed: bytes) -> tuple[tuple[str, str], ...]:
    """Return the S3 tags in encoded user metadata as (key, value) pairs."""
    text = unpack_extra(packed).get(TAGS)
    return tuple(parse_qsl(text, keep_blank_values=True)) if text else ()


def with_tags(packed: bytes, tags: str) -> bytes:
    """Return encoded user metadata with other tags, or without any for "". Raises OverBound."""
    pairs = unpack_extra(packed)
    pairs.pop(TAGS, None)
    return pack_extra(pairs | {TAGS: tags} if tags else pairs)


def is_extra(packed: bytes) -> bool:
    """Return True if `packed` is validly encoded user metadata."""
    try:
        unpack_extra(packed)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return False
    return True
