"""A page's extra: how it is packed, and that the largest messages with it stay within their bounds."""

from typing import Any

import pytest
from msgspec.structs import replace

from dws.errors import BadRequest, OverBound
from dws.protocol import limits
from dws.protocol.extras import is_extra, pack_extra, unpack_extra
from dws.protocol.messages import Record, encode


@pytest.mark.parametrize("pairs", [{}, {"": ""}, {"b": "\0\n", "ä": "😀", "a": "1"}, {"a": "x" * 4090}])
def test_extra_packs_canonically_and_round_trips(pairs: dict[str, str]) -> None:
    packed = pack_extra(pairs)
    assert packed == pack_extra(dict(reversed(pairs.items())))
    assert is_extra(packed) and unpack_extra(packed) == pairs and bool(packed) == bool(pairs)


@pytest.mark.parametrize(
    ("pairs", "error", "text"),
    [
        ({"a": "x" * 4091}, OverBound, r"4,097 bytes \(limit: 4,096\)"),
        ({"a": "ä" * 3000}, OverBound, "limit: 4,096"),
        ({"a": "\udc80"}, BadRequest, "not UTF-8"),
        ({"mtime": 5}, TypeError, "'mtime': 5"),
        ("a=b", TypeError, "got str"),
    ],
)
def test_invalid_extra_is_refused_with_the_cause(pairs: Any, error: type[Exception], text: str) -> None:
    with pytest.raises(error, match=text):
        pack_extra(pairs)


@pytest.mark.parametrize("packed", [b"\x81", b"\x90", b"\x80\0", b"\x81\xa1a\1", b"\x81\xa1a\xa1\xff"])
def test_is_extra_refuses_malformed_bytes(packed: bytes) -> None:
    assert not is_extra(packed)


def test_the_largest_records_fit_a_frame_and_a_request_to_etcd() -> None:
    largest = Record(
        "/" * limits.NAME_MAX_BYTES, 2**64 - 1, bytes(16), limits.PAGE_MAX_BYTES, bytes(32), bytes(32),
        "t" * limits.CONTENT_TYPE_MAX, 0.5, 1, 16, limits.TIME_MAX, bytes(limits.EXTRA_MAX_BYTES),
    )  # fmt: skip
    envelope_bytes = 64 * limits.KIB
    most = max(limits.MANIFEST_REPLY_RECORDS, limits.LIST_MAX_ENTRIES, limits.BATCH_MAX_PAGES)
    assert most * len(encode(largest)) + envelope_bytes < limits.FRAME_MAX_BYTES
    rest_bytes = limits.BATCH_MAX_PAGES * len(encode(replace(largest, name="", packed_extra=b"")))
    assert limits.BATCH_METADATA_MAX_BYTES + rest_bytes + envelope_bytes < 1.5 * limits.MIB
