"""What each frame of a segment says of pages: enough to bring the index up to date after a crash.

What lives here: the text of a frame, and doing again what it tells. What must not: files, and what is wanted
of them.

The data of a frame are the bytes of the small pages that its changes added, and then those of pages that were
moved into it, in this order.
"""

from collections.abc import Iterator
from typing import NamedTuple

import msgspec
from msgspec import Struct

from dws.limits import INLINE_MAX_BYTES
from dws.messages import Change, decode_change, encode
from dws.stores.page_index import Edits
from dws.stores.page_tables import inline_key, record_key
from dws.stores.segments import Frame, pack_extent


class Entry(Struct, array_like=True):
    """changes: encoded. lists: digests of the chunks of each larger page that they added. moved: keys and
    sizes of small pages. identity, cursor: what is remembered from now on, if that was changed."""

    changes: list[bytes] = []
    lists: list[bytes] = []
    moved: list[tuple[bytes, int]] = []
    identity: bytes | None = None
    cursor: bytes | None = None


encode_entry = msgspec.msgpack.encode
_decode = msgspec.msgpack.Decoder(Entry).decode


class Lying(NamedTuple):
    """A small page, by its key in the index, and where its bytes were put."""

    key: bytes
    extent: bytes


def pages_in(frame: Frame) -> Iterator[Lying]:
    """Small pages that a frame has bytes of, wanted or not."""
    entry = _decode(frame.text)
    changes = [decode_change(raw) for raw in entry.changes]
    yield from _lying(frame, entry, changes)


def do_again(frame: Frame, edits: Edits) -> Entry:
    """Have the index know what a frame tells. Raises msgspec.DecodeError."""
    entry = _decode(frame.text)
    changes = [decode_change(raw) for raw in entry.changes]
    lying = _lying(frame, entry, changes)
    lists = iter(entry.lists)
    for raw, change in zip(entry.changes, changes, strict=True):
        for record in change.added:
            lies = next(lists) if record.size > INLINE_MAX_BYTES else next(lying).extent
            edits.add(record_key(record.name, record.version), record, encode(record), lies)
        for gone in change.dropped:
            edits.drop(record_key(gone.name, gone.version))
        edits.log(raw)
    for key, extent in lying:
        edits.move(key, extent)
    return entry


def _lying(frame: Frame, entry: Entry, changes: list[Change]) -> Iterator[Lying]:
    segment, offset, _ = frame.data
    for change in changes:
        for record in change.added:
            if record.size <= INLINE_MAX_BYTES:
                key = inline_key(record_key(record.name, record.version))
                yield Lying(key, pack_extent(segment, offset, record.size))
                offset += record.size
    for key, size in entry.moved:
        yield Lying(key, pack_extent(segment, offset, size))
        offset += size
