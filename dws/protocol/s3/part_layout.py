"""The sizes and checksums of the parts that a multipart object was made from.

They are kept in the object's metadata, as far as they fit. Equal sizes in a row are stored once, as in
`8388608*127,4096*1`, so the sizes nearly always do. An object without them counts as a single part.
"""

import re
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Final, NamedTuple

from dws.protocol.extras import pack_extra
from dws.protocol.limits import EXTRA_MAX_BYTES, SPANS_MAX
from dws.protocol.messages import Record

PART_SIZES: Final = "part-sizes"
PART_CHECKSUMS: Final = "part-checksums"

#: The balancer keeps all metadata in memory, and tags may be added later.
_LAYOUT_MAX_BYTES: Final = 1_200
#: The room for the two keys, and for what a write adds to the metadata last.
_RESERVE_BYTES: Final = 128
_RUNS: Final = re.compile(r"[0-9]{1,12}\*[0-9]{1,5}(,[0-9]{1,12}\*[0-9]{1,5})*")


class Part(NamedTuple):
    """A part's byte range in its object, and its checksum in Base64, or "" if that is not known."""

    start: int
    end: int
    checksum: str


def layout_pairs(parts: Sequence[Record], checksum_name: str, other: Mapping[str, str]) -> dict[str, str]:
    """Return the metadata that describes these parts, as far as it fits beside the `other` metadata."""
    room_bytes = min(_LAYOUT_MAX_BYTES, EXTRA_MAX_BYTES - _RESERVE_BYTES - len(pack_extra(other)))
    sizes = ",".join(f"{size}*{len(list(run))}" for size, run in groupby(part.size for part in parts))
    if len(sizes) > room_bytes:
        return {}
    digests = b"".join(b64decode(part.extra[checksum_name]) for part in parts) if checksum_name else b""
    checksums = b64encode(digests).decode()
    fits = checksums and len(sizes) + len(checksums) <= room_bytes
    return {PART_SIZES: sizes, PART_CHECKSUMS: checksums} if fits else {PART_SIZES: sizes}


class PartLayout:
    """The parts of a stored object. Any client can write any metadata, so an invalid layout is ignored.

    Attributes:
        is_multipart: True if the object has a valid layout.
        count: The number of parts.
    """

    def __init__(self, record: Record) -> None:
        extra = record.extra
        text = extra.get(PART_SIZES, "")
        runs = [each.partition("*") for each in text.split(",")] if _RUNS.fullmatch(text) else []
        self._runs = [(int(size), int(count)) for size, _, count in runs]
        self.count = sum(count for _, count in self._runs)
        has_size = sum(size * count for size, count in self._runs) == record.size
        self.is_multipart = has_size and 0 < self.count <= SPANS_MAX
        if not self.is_multipart:
            self._runs, self.count = [(record.size, 1)], 1
        try:
            self._digests = b64decode(extra.get(PART_CHECKSUMS, "")) if self.is_multipart else b""
        except ValueError:
            self._digests = b""

    def part(self, number: int) -> Part:
        """Return a part by its position, from 1 to `count`."""
        start, index = 0, number - 1
        for size, count in self._runs:
            if index < count:
                break
            start, index = start + size * count, index - count
        width = len(self._digests) // self.count
        checksum = b64encode(self._digests[(number - 1) * width : number * width]).decode()
        return Part(start + size * index, start + size * (index + 1), checksum)
