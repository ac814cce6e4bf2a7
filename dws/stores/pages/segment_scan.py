"""Finds the pages of a stopped store without LMDB, which can crash on a damaged index. Writes nothing."""

import errno
import logging
import mmap
import os
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from blake3 import blake3

from dws.protocol.limits import CHUNK_BYTES, GET_MAX_BYTES, INLINE_MAX_BYTES
from dws.protocol.messages import MalformedMessage, Record, decode_record
from dws.runtime.files.store_directory import SEGMENTS_NAME, STORE_NAME
from dws.runtime.spill import Sorter
from dws.stores.interface import Identity
from dws.stores.pages.page_files import FileSlice, page_path, read_range, slices_of
from dws.stores.pages.page_log import PageLocation, decode_entry, statements_in
from dws.stores.pages.page_tables import (
    CHECKSUM_BYTES,
    decode_identity,
    decode_state,
    has_digest,
    inline_key,
    record_key,
    record_key_of,
)
from dws.stores.pages.segments import (
    EXTENT_BYTES,
    POSITION_BYTES,
    RecentFrames,
    SegmentReader,
    sizes_in,
    unpack_extent,
)

_log = logging.getLogger("dws.store")

#: LMDB's layout: a block begins with its flags and the end of its list of nodes, and a node with the size of
#: its value, its flags and the size of its key.
_BLOCK: Final = struct.Struct("=10xHH2x")
_NODE: Final = struct.Struct("=IHH")
_LEAF: Final = 2
_OVERFLOWS: Final = 1
_PLACE_KEY_BYTES: Final = 24
#: The location of content within the index file: its offset.
_IN_INDEX: Final = struct.Struct(">Q")

_Value = TypeVar("_Value")
_read_errors: Final = ContextVar[list[OSError]]("read_errors")


class StoredPage(NamedTuple):
    """A page's record, and the extent of a small page or the chunk digests of a large one."""

    record: Record
    location: bytes

    def slices(self, store: Path) -> Iterator[FileSlice]:
        """Yield the file slices with the page's unverified content, in order. Raises OSError."""
        record = self.record
        return slices_at(store, record_key(record.name, record.version), record.size, self.location)


def slices_at(store: Path, key: bytes, size: int, location: bytes) -> Iterator[FileSlice]:
    """Yield the file slices of the page with this record key. Raises OSError."""
    if size > INLINE_MAX_BYTES:
        yield from slices_of(page_path(store, key), 0, size)
    elif len(location) == _IN_INDEX.size:
        (offset,) = _IN_INDEX.unpack(location)
        yield FileSlice(store / STORE_NAME, offset, offset + size)
    else:
        segment, offset, _ = unpack_extent(location)
        yield FileSlice(SegmentReader(store / SEGMENTS_NAME).path(segment), offset, offset + size)


@contextmanager
def noting_read_errors() -> Iterator[list[OSError]]:
    """Collect the errors that this thread's scans skip. A scan with any may have missed intact pages."""
    token = _read_errors.set([])
    try:
        yield _read_errors.get()
    finally:
        _read_errors.reset(token)


@contextmanager
def _if_readable(path: Path) -> Iterator[None]:
    """Skip the rest of the block if a file at `path` is missing or has a bad sector."""
    try:
        yield
    except OSError as error:
        if error.errno == errno.EIO:
            _read_errors.get([]).append(error)
            _log.warning("a part of %s cannot be read: %s", path, error)
        elif error.errno != errno.ENOENT:
            raise


def read_content(store: Path, record: Record, location: bytes) -> bytes | None:
    """Return a whole page, or None if it is damaged or missing."""
    data = b""
    with _if_readable(store):
        data = b"".join(read_range(*each) for each in StoredPage(record, location).slices(store))
    return data if has_digest(data, record) else None


def all_statements(store: Path, scratch: Path | None = None) -> Sorter[PageLocation]:
    """Return the page locations and deletions found in the segments and the index, by page, oldest first."""
    statements = _sorted_statements(store, scratch)
    statements.extend(_index_statements(store / STORE_NAME))
    return statements


def readable_pages(store: Path) -> Iterator[StoredPage]:
    """Yield the intact pages that the segments or the damaged index describe, in key order.

    This is for stores whose segments lack metadata. If a deletion was lost, the deleted page is yielded.
    """
    for _, group in groupby(all_statements(store), attrgetter("key")):
        newest_first = list(group)[::-1]
        extents = [each.extent for each in newest_first if each.extent and not each.is_deleted]
        if not newest_first[0].is_deleted:
            found = (_find(store, each.record, extents) for each in newest_first if each.record)
            if page := next(filter(None, found), None):
                yield page


def identity_in(index: Path) -> Identity | None:
    """Return the newest identity in a damaged index file, or in the notes of the commits that it lacks."""
    found = list(_values_in(index, b"identity", decode_identity))
    servers = {it.server for it in found}
    noted = filter(None, (decode_entry(metadata).identity for *_, metadata in RecentFrames(index.parent)))
    found += [it for it in map(decode_identity, noted) if it.server in servers]
    return max(found, key=attrgetter("incarnation", "start_epoch", "decision"), default=None)


def page_count_in(index: Path) -> int:
    """Return the newest count of pages that can be found in a damaged index file, or 0."""
    return max(((it.number, it.pages) for it in _values_in(index, b"state", decode_state)), default=(0, 0))[1]


def _values_in(index: Path, wanted: bytes, decode: Callable[[bytes], _Value]) -> Iterator[_Value]:
    for key, value, _ in _index_rows(index):
        if key == wanted:
            with suppress(*MalformedMessage):
                yield decode(value)


def _find(store: Path, record: Record, extents: list[bytes]) -> StoredPage | None:
    """Return a page if its files, or one of these extents, hold the content that its record describes."""
    if record.size <= INLINE_MAX_BYTES:
        intact = (each for each in extents if read_content(store, record, each) is not None)
        return next((StoredPage(record, each) for each in intact), None)
    path = page_path(store, record_key(record.name, record.version))
    ranges = ((at, min(at + CHUNK_BYTES, record.size)) for at in range(0, record.size, CHUNK_BYTES))
    digests = b""
    with _if_readable(path):
        digests = b"".join(blake3(read_range(path, *each)).digest() for each in ranges)
    if record.size <= CHUNK_BYTES:
        return StoredPage(record, b"") if digests == record.digest else None
    return StoredPage(record, digests) if blake3(digests).digest() == record.list_digest else None


def _order(page: PageLocation) -> bytes:
    is_in_segment = page.is_deleted or len(page.extent) == EXTENT_BYTES
    position = page.extent[:POSITION_BYTES] if is_in_segment else bytes(POSITION_BYTES)
    return record_key_of(page.key) + position + bytes([len(page.extent) != EXTENT_BYTES])


def _sorted_statements(store: Path, scratch: Path | None) -> Sorter[PageLocation]:
    """Return the locations and deletions in all frames, sorted by page. A page's last entry is current."""
    statements = Sorter(list[PageLocation], _order, directory=scratch)
    segments = SegmentReader(store / SEGMENTS_NAME)
    for segment in sorted(sizes_in(segments.directory)):
        with _if_readable(path := segments.path(segment)):
            for frame in segments.frames(segment):
                try:
                    statements.extend(statements_in(frame))
                except MalformedMessage as error:
                    _log.warning("%s is damaged at byte %d: %s", path, frame.offset, error)
    return statements


def _index_statements(index: Path) -> Iterator[PageLocation]:
    for key, value, offset in _index_rows(index):
        if len(key) == _PLACE_KEY_BYTES:  # the value is an extent or content, so both are tried
            yield PageLocation(key, _IN_INDEX.pack(offset))
            if len(value) in (EXTENT_BYTES, EXTENT_BYTES + CHECKSUM_BYTES):
                yield PageLocation(key, value[:EXTENT_BYTES])
        elif len(key) == _PLACE_KEY_BYTES + 1:
            with suppress(*MalformedMessage):  # chunk digests have such keys too
                record = decode_record(value)
                if record_key(record.name, record.version) == key:
                    yield PageLocation(inline_key(key), b"", record)


def _index_rows(index: Path) -> Iterator[tuple[bytes, bytes, int]]:
    """Yield the key, the value and the value's offset of whatever looks like a row in an LMDB file."""
    with _if_readable(index), index.open("rb") as file:
        size_bytes = index.stat().st_size
        for start in range(0, size_bytes - _BLOCK.size, mmap.PAGESIZE):
            with _if_readable(index):
                yield from _block_rows(file.fileno(), start, size_bytes)


def _block_rows(descriptor: int, start: int, file_bytes: int) -> Iterator[tuple[bytes, bytes, int]]:
    block = os.pread(descriptor, mmap.PAGESIZE, start)
    flags, nodes_end = _BLOCK.unpack_from(block)
    for at in range(_BLOCK.size, nodes_end, 2) if flags == _LEAF else ():
        with suppress(struct.error):  # a damaged node points beyond its block
            (node,) = struct.unpack_from("=H", block, at)
            value_bytes, node_flags, key_bytes = _NODE.unpack_from(block, node)
            key_end = node + _NODE.size + key_bytes
            offset = start + key_end
            if node_flags == _OVERFLOWS:
                offset = struct.unpack_from("=Q", block, key_end)[0] * mmap.PAGESIZE + _BLOCK.size
            if value_bytes <= min(GET_MAX_BYTES, file_bytes - offset):
                yield block[key_end - key_bytes : key_end], os.pread(descriptor, value_bytes, offset), offset
