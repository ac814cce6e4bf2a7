"""Files that only grow: what is committed to a page store, one frame after the other.

What lives here: appending a frame durably, reading bytes that lie in one, and going through frames again.
What must not: what a frame says (page_log.py), and which of its bytes are still wanted.

    segments/<number, 8 hex>    frames; numbers rise, and none is used again

| of a frame | bytes |
| --- | --- |
| `dwsF`, its number (one more than the last frame's), lengths of data and text | 4, 8, 4, 4 |
| BLAKE3 of those, the data and the text | 16 |
| the data: bytes of pages | |
| the text | |

Behind the last frame there may be zeros: room for the next ones, since to sync what lies within a file takes
half of the time of a sync of one that grows.

One frame at a time is written and synced, so a crash leaves at most one that is not whole, at the end. It was
not acknowledged; the next opening cuts it off. One that is not whole anywhere else is a damaged disk.
"""

import mmap
import os
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from blake3 import blake3

from dws.limits import KIB, MIB
from dws.stores.disk_reads import put_out_of_memory
from dws.stores.store_directory import SyncFailed, make_directory, sync_directory, sync_file

#: A segment that has so much gets no more frames.
SEGMENT_BYTES: Final = 64 * MIB
#: Open for reading; others are opened again when they are wanted.
_OPEN_MAX: Final = 256
#: Zeros that are written behind a frame when the file grows, unless the frame is larger itself.
_ROOM_BYTES: Final = 256 * KIB
#: Buffers of one system call; Linux takes no more.
_PIECES_MAX: Final = 1024

_MAGIC: Final = b"dwsF"
_HEAD: Final = struct.Struct(">4sQII")
_DIGEST_BYTES: Final = 16
_FRONT_BYTES: Final = _HEAD.size + _DIGEST_BYTES
_EXTENT: Final = struct.Struct(">III")


#: In place of a frame's number: any.
_ANY: Final = -1


class Position(NamedTuple):
    """Where a frame begins, and its number."""

    segment: int = 0
    offset: int = 0
    number: int = 0


class Frame(NamedTuple):
    """One that was written, without its data. data: where that begins; end: where the next frame does."""

    data: Position
    text: bytes
    end: Position


class Draft:
    """A frame that grows in memory, at the position where it will be appended."""

    def __init__(self, at: Position) -> None:
        self.at = at
        self.pieces: list[bytes | memoryview] = []
        self.data_bytes = 0

    def add(self, data: bytes | memoryview) -> bytes:
        """Where these bytes will be read, once the frame is appended."""
        extent = pack_extent(self.at.segment, self.at.offset + _FRONT_BYTES + self.data_bytes, len(data))
        self.pieces.append(data)
        self.data_bytes += len(data)
        return extent


def pack_extent(segment: int, offset: int, size: int) -> bytes:
    return _EXTENT.pack(segment, offset, size)


#: Segment, offset, size.
unpack_extent: Final[Callable[[bytes], tuple[int, int, int]]] = _EXTENT.unpack


class _Open:
    """A segment, mapped as long as it was when it was opened: to copy a page from there takes half of the
    time of a system call. It is closed when the last thread that reads from it has let go of this object."""

    __slots__ = ("descriptor", "mapped", "size")

    def __init__(self, path: Path) -> None:
        self.descriptor = os.open(path, os.O_RDONLY)
        self.size = os.fstat(self.descriptor).st_size
        self.mapped = mmap.mmap(self.descriptor, self.size, prot=mmap.PROT_READ) if self.size else b""

    def __del__(self, close: Callable[[int], None] = os.close) -> None:
        if hasattr(self, "descriptor"):
            close(self.descriptor)


def sizes_in(directory: Path) -> dict[int, int]:
    """Bytes of each segment."""
    return {int(entry.name, 16): entry.stat().st_size for entry in os.scandir(directory)}


class SegmentReader:
    """Any thread, and any process, reads what lies at an extent."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._open: dict[int, _Open] = {}

    def path(self, segment: int) -> Path:
        return self.directory / f"{segment:08x}"

    def read(self, segment: int, offset: int, size: int) -> bytes:
        """Short only where the segment was cut off. Raises OSError (ENOENT if it is gone, among others)."""
        found = self._open.get(segment) or self._opened(segment)
        end = offset + size
        if end <= found.size:
            return found.mapped[offset:end]
        if end > found.size + MIB:
            self._open.pop(segment, None)  # it has grown: map more of it next time
        return os.pread(found.descriptor, size, offset)

    def forget(self, segment: int) -> None:
        """Have it leave memory, as far as no other process has it mapped. Raises OSError."""
        self._open.pop(segment, None)
        put_out_of_memory(self.path(segment))

    def close(self) -> None:
        self._open.clear()

    def _opened(self, segment: int) -> _Open:
        found = self._open.get(segment)
        if found is None:
            found = _Open(self.path(segment))
            while len(self._open) >= _OPEN_MAX:
                self._open.pop(next(iter(list(self._open)), -1), None)
            self._open[segment] = found
        return found


class Segments(SegmentReader):
    """The same, and one thread that appends. `end` is where the next frame goes.

    sizes: bytes of each segment; bytes: of all.
    """

    def __init__(self, directory: Path) -> None:
        """Makes the directory. `resume` comes before the first `draft`."""
        super().__init__(directory)
        make_directory(directory)
        self.sizes = sizes_in(directory)
        self.bytes = sum(self.sizes.values())
        self.end = Position()
        # Of the segment at the end; none is open before something is appended to it.
        self._path = directory
        self._descriptor = -1
        self._file_bytes = 0

    def close(self) -> None:
        self._end_segment()
        super().close()

    # -- appending -------------------------------------------------------------------------

    def draft(self, *, anew: bool = False) -> Draft:
        """A frame for the end. anew: in a new segment, even if the last one has room."""
        if self.end.offset >= SEGMENT_BYTES or (anew and self.end.offset):
            self._end_segment()
            self.end = Position(self.end.segment + 1, 0, self.end.number)
        return Draft(self.end)

    def append(self, draft: Draft, text: bytes) -> None:
        """Durable on return. Raises SyncFailed or OSError; then nothing of it is left."""
        assert draft.at == self.end
        segment, offset, number = self.end
        head = _HEAD.pack(_MAGIC, number, draft.data_bytes, len(text))
        hashed = blake3(head)
        for piece in draft.pieces:
            hashed.update(piece)
        pieces = [head, hashed.update(text).digest(_DIGEST_BYTES), *draft.pieces, text]
        if self._descriptor < 0:
            self._path = self.path(segment)
            self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o644)
            self._file_bytes = offset
            sync_directory(self.directory)
        try:
            end = _write(self._descriptor, pieces, offset)
            if end > self._file_bytes:
                self._file_bytes = end
                if end - offset < _ROOM_BYTES and end < SEGMENT_BYTES:
                    room = bytes(min(_ROOM_BYTES, SEGMENT_BYTES - end))
                    self._file_bytes += os.pwrite(self._descriptor, room, end)
            sync_file(self._descriptor, self._path)
        except (OSError, SyncFailed):
            os.ftruncate(self._descriptor, offset)
            self._file_bytes = offset
            raise
        self.sizes[segment] = end
        self.bytes += end - offset
        self.end = Position(segment, end, number + 1)

    def remove(self, segment: int) -> None:
        """Delete one that nobody refers to any more. Reads of it finish first."""
        assert segment != self.end.segment
        self.path(segment).unlink(missing_ok=True)
        self.bytes -= self.sizes.pop(segment)
        self._open.pop(segment, None)

    def _end_segment(self) -> None:
        if self._descriptor >= 0:
            os.ftruncate(self._descriptor, self.end.offset)
            os.close(self._descriptor)
            self._descriptor = -1

    # -- going through them again -------------------------------------------------------------

    def resume(self, position: Position) -> Iterator[Frame]:
        """All whole frames from there on, checked; then the end is behind the last one, and what else there
        is is deleted. Raises ValueError for a damaged one that others follow."""
        while True:
            frame = self._frame(position, checked=True)
            if frame is None:
                following = Position(position.segment + 1, 0, position.number)
                if (frame := self._frame(following, checked=True)) is None:
                    break
            yield frame
            position = frame.end
        self._refuse_gap(position)
        self._cut_off(position)

    def frames(self, segment: int) -> Iterator[Frame]:
        """Those of a segment, as they say of themselves."""
        position = Position(segment, 0, _ANY)
        while frame := self._frame(position, checked=False):
            yield frame
            position = frame.end

    def _frame(self, at: Position, *, checked: bool) -> Frame | None:
        """The frame there; None if none is, or it is not whole."""
        segment, offset, number = at
        try:
            descriptor = self._opened(segment).descriptor
        except FileNotFoundError:
            return None
        front = os.pread(descriptor, _FRONT_BYTES, offset)
        if len(front) < _FRONT_BYTES:
            return None
        magic, its_number, data_bytes, text_bytes = _HEAD.unpack_from(front)
        if magic != _MAGIC or number not in (its_number, _ANY):
            return None
        start = offset + _FRONT_BYTES
        text = os.pread(descriptor, text_bytes, start + data_bytes)
        if len(text) < text_bytes:
            return None
        if checked:
            hashed = blake3(front[: _HEAD.size])
            for at_byte in range(0, data_bytes, MIB):
                hashed.update(os.pread(descriptor, min(MIB, data_bytes - at_byte), start + at_byte))
            if hashed.update(text).digest(_DIGEST_BYTES) != front[_HEAD.size :]:
                return None
        end = Position(segment, start + data_bytes + text_bytes, its_number + 1)
        return Frame(Position(segment, start, its_number), text, end)

    def _refuse_gap(self, end: Position) -> None:
        """The last frame alone may not be whole."""
        last = (end, Position(end.segment + 1, 0, end.number))
        later = [Position(segment, 0, _ANY) for segment in self.sizes if segment > end.segment + 1]
        for at in (*filter(None, map(self._behind, last)), *later):
            if self._frame(at, checked=True):
                raise ValueError(f"{self.path(end.segment)} is damaged at {end.offset:,}")

    def _behind(self, at: Position) -> Position | None:
        """Where the next frame is, if there is one that says so of itself, whole or not."""
        if self.sizes.get(at.segment, 0) <= at.offset:
            return None
        head = os.pread(self._opened(at.segment).descriptor, _HEAD.size, at.offset)
        if len(head) < _HEAD.size or not head.startswith(_MAGIC):
            return None
        _, _, data_bytes, text_bytes = _HEAD.unpack(head)
        return Position(at.segment, at.offset + _FRONT_BYTES + data_bytes + text_bytes, _ANY)

    def _cut_off(self, end: Position) -> None:
        for segment in [segment for segment in self.sizes if segment > end.segment]:
            self.path(segment).unlink()
            self.bytes -= self.sizes.pop(segment)
        self.end = end
        size = self.sizes.get(end.segment, 0)
        if size < end.offset:
            # Something else has cut it off: what is missing must be missed, not read as other bytes.
            self.end = Position(end.segment + 1, 0, end.number)
        elif size:
            self._settle(end, size)

    def _settle(self, end: Position, size: int) -> None:
        """A segment ends here, durably: its last writer may have been killed before that was synced."""
        descriptor = os.open(self.path(end.segment), os.O_WRONLY)
        try:
            os.ftruncate(descriptor, end.offset)
            sync_file(descriptor, self.path(end.segment))
        finally:
            os.close(descriptor)
        self.bytes -= size - end.offset
        self.sizes[end.segment] = end.offset


def _write(descriptor: int, pieces: list[bytes | memoryview], offset: int) -> int:
    """All of them, one after the other; returns where they end."""
    at = 0
    while at < len(pieces):
        written = os.pwritev(descriptor, pieces[at : at + _PIECES_MAX], offset)
        offset += written
        while at < len(pieces) and written >= len(pieces[at]):
            written -= len(pieces[at])
            at += 1
        if written:
            pieces[at] = memoryview(pieces[at])[written:]
    return offset
