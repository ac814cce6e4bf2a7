"""The metadata that is stored with each page store commit, from which the index is derived.

A commit's data holds the small pages that it added, followed by the pages that compaction moved. Its metadata
describes them all, and the large pages too. The first frame of each segment has the server's identity.

A *tombstone* is the position (8 bytes) and the key (24) of a page that was deleted or moved. It is kept for
as long as the segment with that position exists, so that a rebuild of the index revives no deleted page.
"""

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct

from dws.protocol.limits import INLINE_MAX_BYTES
from dws.protocol.messages import Change, MalformedMessage, Record, decode_change, decode_record, encode
from dws.stores.pages.page_index import Edits, needs_second_copy
from dws.stores.pages.page_tables import inline_key, record_key, record_key_of
from dws.stores.pages.segments import POSITION_BYTES, Frame, pack_extent

_TOMBSTONE_BYTES: Final = 32


class FrameMetadata(Struct, array_like=True):
    """The metadata of one page store commit, as stored in a segment file."""

    changes: list[bytes] = []  # encoded additions and deletions of pages
    lists: list[bytes] = []  # the chunk digests of each added large page
    moved: list[tuple[bytes, int]] = []  # in a legacy frame, the key and size of each moved page
    identity: bytes | None = None  # the server's Identity, if it changed
    cursor: bytes | None = None  # the scrubber's position, if it changed
    kept: list[tuple[bytes, bytes]] = []  # the encoded record and the chunk digests of each moved page
    tombstones: bytes = b""
    number: int | None = None  # of the store's last change
    is_migrated: bool = False  # the frames describe all pages of the store


encode_entry = msgspec.msgpack.encode
decode_entry = msgspec.msgpack.Decoder(FrameMetadata).decode
#: The exceptions that reading the pages of a damaged frame can raise.
UNREADABLE_FRAME: Final = (OSError, *MalformedMessage)


class PageLocation(NamedTuple):
    """A page's location. With `is_deleted`, the page's copies at or before `extent` are obsolete."""

    key: bytes
    extent: bytes
    record: Record | None = None  # a legacy frame lacks the record of a page that compaction moved
    digests: bytes = b""
    is_deleted: bool = False

    @property
    def name(self) -> str | None:
        return None if self.record is None else self.record.name


def statements_in(frame: Frame) -> Iterator[PageLocation]:
    """Yield the page locations and deletions that one commit records, in order."""
    entry = decode_entry(frame.metadata)
    return _statements(frame, entry, [decode_change(raw) for raw in entry.changes])


def pages_in(frame: Frame) -> Iterator[PageLocation]:
    """Yield the location of each page that one commit wrote, including pages deleted since."""
    return (each for each in statements_in(frame) if not each.is_deleted)


def split_tombstones(joined: bytes) -> Iterator[bytes]:
    return (joined[at : at + _TOMBSTONE_BYTES] for at in range(0, len(joined), _TOMBSTONE_BYTES))


def replay_frame(
    frame: Frame, edits: Edits, read: Callable[[Record, bytes], bytes | None] = lambda record, extent: None
) -> FrameMetadata:
    """Replay one stored commit into the page index and return its metadata. Earlier commits may be missing.

    `read` returns the content of a page, given its extent. Raises msgspec.DecodeError or IndexDamaged.
    """
    entry = decode_entry(frame.metadata)
    changes = [decode_change(raw) for raw in entry.changes]
    for page in _statements(frame, entry, changes):
        key = record_key_of(page.key)
        if page.record is not None:
            edits.drop(key)
            edits.add(key, page.record, encode(page.record), page.extent, page.digests)
            if needs_second_copy(page.record):
                edits.keep_second_copy(key, page.record, read(page.record, page.extent))
        elif rows := edits.rows(key):
            if not page.is_deleted:
                edits.move(key, page.extent, rows)
            elif rows.place[:POSITION_BYTES] <= page.extent[:POSITION_BYTES]:
                edits.drop(key)
    for raw, change in zip(entry.changes, changes, strict=True):
        edits.skip_to(change.number - 1)
        edits.log(raw)
    if entry.number is not None:
        edits.skip_to(entry.number)
    edits.keep_tombstones(frame.data.segment, frame.offset, entry.tombstones)
    return entry


def _statements(frame: Frame, entry: FrameMetadata, changes: list[Change]) -> Iterator[PageLocation]:
    segment, offset, _ = frame.data
    lists = iter(entry.lists)

    def take(size: int) -> bytes:
        nonlocal offset
        size = size if 0 <= size <= INLINE_MAX_BYTES else 0
        offset += size
        return pack_extent(segment, offset - size, size)

    def stored(record: Record, digests: bytes) -> PageLocation:
        key = inline_key(record_key(record.name, record.version))
        return PageLocation(key, take(record.size), record, digests)

    for change in changes:
        for record in change.added:
            yield stored(record, next(lists, b"") if record.size > INLINE_MAX_BYTES else b"")
        for gone in change.dropped:
            yield PageLocation(inline_key(record_key(gone.name, gone.version)), take(0), is_deleted=True)
    for key, size in entry.moved:
        yield PageLocation(key, take(size))
    for encoded, digests in entry.kept:
        yield stored(decode_record(encoded), digests)
    for tombstone in split_tombstones(entry.tombstones):
        yield PageLocation(tombstone[POSITION_BYTES:], tombstone[:POSITION_BYTES], is_deleted=True)
