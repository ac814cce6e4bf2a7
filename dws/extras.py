"""A page's extra: pairs of names and texts, which the cluster keeps and does not interpret.

Messages, stores and the catalog hold it packed, as a msgpack map in the order of its names. So equal pairs
are equal bytes, a bound on it is a length, and a page without any has no bytes for it.
"""

from collections.abc import Mapping

import msgspec

from dws.errors import BadRequest, OverBound
from dws.limits import EXTRA_MAX_BYTES

_encode = msgspec.msgpack.Encoder(order="sorted").encode
_decode = msgspec.msgpack.Decoder(dict[str, str]).decode


def pack_extra(pairs: object) -> bytes:
    """Raises TypeError, OverBound, and BadRequest for a text that has no UTF-8."""
    if not isinstance(pairs, Mapping):
        raise TypeError(f"extra: expected a mapping of names to texts, not {type(pairs).__name__}")
    for name, text in pairs.items():
        if not (isinstance(name, str) and isinstance(text, str)):
            raise TypeError(f"extra: expected names and texts (str), not {name!r:.80}: {text!r:.80}")
    try:
        # msgspec takes no subclass of str, which headers of some frameworks are.
        packed = _encode({str(name): str(text) for name, text in pairs.items()}) if pairs else b""
    except UnicodeEncodeError as error:
        raise BadRequest(f"extra: {error.object[:80]!r} is not UTF-8") from None
    if len(packed) > EXTRA_MAX_BYTES:
        raise OverBound(f"a page's extra has at most {EXTRA_MAX_BYTES:,} bytes, this one {len(packed):,}")
    return packed


def unpack_extra(packed: bytes) -> dict[str, str]:
    return _decode(packed) if packed else {}


def is_extra(packed: bytes) -> bool:
    """Whether readers will be able to unpack it."""
    try:
        unpack_extra(packed)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return False
    return True
