"""The part sizes and checksums that are kept with a multipart object."""

import random
from base64 import b64encode
from itertools import accumulate

import pytest
from msgspec.structs import replace

from dws.protocol.extras import pack_extra
from dws.protocol.messages import Record
from dws.protocol.s3 import PART_SIZES, Part, PartLayout, layout_pairs
from tests.balancer.desk import record

NAME = "x-amz-checksum-crc32"


def with_extra(size: int, pairs: dict[str, str]) -> Record:
    return replace(record("/a", 1), size=size, packed_extra=pack_extra(pairs))


def checksum(number: int) -> str:
    return b64encode(number.to_bytes(4)).decode()


def layout_of(sizes: list[int], other: dict[str, str] | None = None) -> PartLayout:
    parts = [with_extra(size, {NAME: checksum(number)}) for number, size in enumerate(sizes, 1)]
    return PartLayout(with_extra(sum(sizes), (other or {}) | layout_pairs(parts, NAME, other or {})))


@pytest.mark.parametrize("seed", range(20))
def test_layout_returns_the_range_and_checksum_of_every_part(seed: int) -> None:
    rng = random.Random(seed)
    sizes = rng.choices([0, 1, 5 << 20], k=rng.randint(1, 40))
    layout, ends = layout_of(sizes), list(accumulate(sizes, initial=0))
    expected = [Part(ends[it - 1], ends[it], checksum(it)) for it in range(1, len(ends))]
    assert [layout.part(it + 1) for it in range(layout.count)] == expected


def test_oversized_layout_drops_checksums_and_then_part_boundaries() -> None:
    assert layout_of([8 << 20] * 200 + [1]).part(201).checksum == checksum(201)
    assert layout_of([8] * 9_999 + [1]).part(10_000) == Part(79_992, 79_993, "")
    assert layout_of([8] * 200, {"other": "a" * 3_500}).part(2) == Part(8, 16, "")
    irregular = layout_of(list(range(1_000)))
    assert (irregular.is_multipart, irregular.part(1)) == (False, Part(0, 499_500, ""))


@pytest.mark.parametrize("text", ["", "x", "5*1", "-1*1,11*1", "0*99999,10*1", "10*0"])
def test_an_invalid_layout_counts_as_one_part(text: str) -> None:
    layout = PartLayout(with_extra(10, {PART_SIZES: text}))
    assert (layout.is_multipart, layout.count, layout.part(1)) == (False, 1, Part(0, 10, ""))
