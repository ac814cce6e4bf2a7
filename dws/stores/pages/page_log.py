"""The metadata that is stored with each page store commit, to restore the index after a crash.

A commit's data holds the small pages that it added, followed by the pages that compaction moved.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct

from dws.protocol.limits import INLINE_MAX_BYTES
from dws.protocol.messages import Change, MalformedMessage, decode_change, encode
from dws.stores.pages.page_index import Edits
from dws.stores.pages.page_tables import inline_key, record_key
from dws.stores.pages.segments import Frame, pack_extent


class FrameMetadata(Struct, array_like=True):
    """The metadata of one page store commit, as stored in a segment file."""

    changes: list[bytes] = []  # encoded additions and deletions of pages
    lists: list[bytes] = []  # the chunk digests of each added large page
    moved: list[tuple[bytes, int]] = []  # the key and size of each small page that compaction moved
    identity: bytes | None = None  # the server's Identity, if it changed
    cursor: bytes | None = None  # the scrubber's position, if it changed


encode_entry = msgspec.msgpack.encode
_decode = msgspec.msgpack.Decoder(FrameMetadata).decode
#: What reading the pages of a damaged frame can raise.
UNREADABLE_FRAME: Final = (OSError, *MalformedMessage)


class PageLocation(NamedTuple):
    """A small page's index key, and the location of its content in a segment file."""

    key: bytes
    extent: bytes
    name: str | None = None  # a frame does not record the name of a page that compaction moved


def pages_in(frame: Frame) -> Iterator[PageLocation]:
    """Yield the location of each small page that one commit wrote, including pages deleted since."""
    entry = _decode(frame.metadata)
    changes = [decode_change(raw) for raw in entry.changes]
    yield from _locations(frame, entry, changes)


def replay_frame(frame: Frame, edits: Edits) -> FrameMetadata:
    """Replay one stored commit into the page index and return its metadata. Raises msgspec.DecodeError."""
    entry = _decode(frame.metadata)
    changes = [decode_change(raw) for raw in entry.changes]
    located = _locations(frame, entry, changes)
    lists = iter(entry.lists)
    for raw, change in zip(entry.changes, changes, strict=True):
        for record in change.added:
            location = next(lists) if record.size > INLINE_MAX_BYTES else next(located).extent
            edits.add(record_key(record.name, record.version), record, encode(record), location)
        for gone in change.dropped:
            edits.drop(record_key(gone.name, gone.version))
        edits.log(raw)
    for key, extent, _ in located:
        edits.move(key, extent)
    return entry


def _locations(frame: Frame, entry: FrameMetadata, changes: list[Change]) -> Iterator[PageLocation]:
    segment, offset, _ = frame.data
    for change in changes:
        for record in change.added:
            if record.size <= INLINE_MAX_BYTES:
                key = inline_key(record_key(record.name, record.version))
                yield PageLocation(key, pack_extent(segment, offset, record.size), record.name)
                offset += record.size
    for key, size in entry.moved:
        yield PageLocation(key, pack_extent(segment, offset, size))
        offset += size
