"""Append-only segment files, which hold a page store's commits as a sequence of frames.

    segments/<number, 8 hex>    frames; segment numbers increase and are never reused

| frame field | bytes |
| --- | --- |
| `dwsF`, consecutive frame number, data length, metadata length | 4, 8, 4, 4 |
| BLAKE3 of the fields above, the data and the metadata | 16 |
| data: page content | |
| metadata (see page_log.py) | |

Zeros may follow the last frame. They preallocate space, because syncing a write within a file takes half as
long as syncing a write that extends it.

Frames are written and synced one at a time, so a crash leaves at most one incomplete frame, at the end. It
was never acknowledged, and recovery truncates it. An incomplete frame anywhere else means disk corruption.

On a full disk, the store's reserve file becomes the active segment. Until there is a new reserve file, the
zeros after the last frame are the only space for deletions, so neither a stop nor a recovery truncates them.
"""

import mmap
import os
import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from blake3 import blake3

from dws.protocol.limits import KIB, MIB
from dws.stores.pages.disk_reads import evict_from_cache
from dws.stores.store_directory import (
    SyncFailed,
    allocate,
    if_space,
    make_directory,
    sync_directory,
    sync_file,
)

#: When a segment reaches this size, the next frame starts a new segment.
SEGMENT_BYTES: Final = 64 * MIB
#: The maximum number of segments open for reading. Others are reopened on demand.
_OPEN_MAX: Final = 256
#: The zeros preallocated after a frame that extends the file, unless the frame is larger than this.
_PREALLOCATE_BYTES: Final = 256 * KIB
#: The end of the reserve is for the frames without which a server cannot register with a balancer.
_LAST_RESORT_BYTES: Final = 128 * KIB
#: Linux's limit on buffers per system call (IOV_MAX).
_PIECES_MAX: Final = 1024
#: The block size for reading ahead. Neighbouring pages share a block, and Linux may cut larger requests.
_ADVICE_BYTES: Final = 64 * KIB

_MAGIC: Final = b"dwsF"
_HEAD: Final = struct.Struct(">4sQII")
_DIGEST_BYTES: Final = 16
_FRONT_BYTES: Final = _HEAD.size + _DIGEST_BYTES
_EXTENT: Final = struct.Struct(">III")


#: A wildcard for the frame number.
_ANY: Final = -1


class FramePosition(NamedTuple):
    """The location of a frame (one stored commit): its segment file, byte offset and sequence number."""

    segment: int = 0
    offset: int = 0
    number: int = 0


class Frame(NamedTuple):
    """One commit as stored in a segment file: where its data starts, its metadata, and where it ends."""

    data: FramePosition
    metadata: bytes
    end: FramePosition


class Draft:
    """A commit being built in memory, and the position in the segment files where it will be appended."""

    def __init__(self, at: FramePosition) -> None:
        self.at = at
        self.pieces: list[bytes | memoryview] = []
        self.data_bytes = 0

    def add(self, data: bytes | memoryview) -> bytes:
        """Add page content to this commit, and return its future location (segment file, offset, size)."""
        extent = pack_extent(self.at.segment, self.at.offset + _FRONT_BYTES + self.data_bytes, len(data))
        self.pieces.append(data)
        self.data_bytes += len(data)
        return extent


def pack_extent(segment: int, offset: int, size: int) -> bytes:
    return _EXTENT.pack(segment, offset, size)


#: Decode an extent into (segment, offset, size).
unpack_extent: Final[Callable[[bytes], tuple[int, int, int]]] = _EXTENT.unpack


class _Open:
    """An open segment, memory-mapped up to its size when opened. Copying a page from the map takes half as
    long as a system call. The file is closed when the last reader drops its reference."""

    __slots__ = ("descriptor", "mapped", "size")

    def __init__(self, path: Path) -> None:
        self.descriptor = os.open(path, os.O_RDONLY)
        self.size = os.fstat(self.descriptor).st_size
        self.mapped = mmap.mmap(self.descriptor, self.size, prot=mmap.PROT_READ) if self.size else b""

    def __del__(self, close: Callable[[int], None] = os.close) -> None:
        if hasattr(self, "descriptor"):
            close(self.descriptor)


def sizes_in(directory: Path) -> dict[int, int]:
    """Return the size in bytes of each segment file in the directory, by file number."""
    return {int(entry.name, 16): entry.stat().st_size for entry in os.scandir(directory)}


class SegmentReader:
    """A reader of the append-only segment files that hold small pages, usable from any thread or process."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._open: dict[int, _Open] = {}

    def path(self, segment: int) -> Path:
        return self.directory / f"{segment:08x}"

    def read(self, segment: int, offset: int, size: int) -> bytes:
        """Read up to `size` bytes from a segment file. Raises OSError, including ENOENT."""
        found = self._open.get(segment) or self._opened(segment)
        end = offset + size
        if end <= found.size:
            return found.mapped[offset:end]
        if end > found.size + MIB:
            self._open.pop(segment, None)  # the segment has grown: remap it on the next read
        return os.pread(found.descriptor, size, offset)

    def preload(self, extents: Iterable[tuple[int, int, int]]) -> None:
        """Load (segment, offset, size) ranges into the page cache, all in parallel. Raises OSError."""
        ends: dict[tuple[int, int], int] = {}  # the last wanted byte + 1, by segment and block start
        for segment, offset, size in sorted(extents):
            for start in range(offset - offset % _ADVICE_BYTES, offset + size, _ADVICE_BYTES):
                ends[segment, start] = min(offset + size, start + _ADVICE_BYTES)
        for segment, start in ends:
            file = self._opened(segment)
            os.posix_fadvise(file.descriptor, start, _ADVICE_BYTES, os.POSIX_FADV_WILLNEED)
        for (segment, _), end in ends.items():
            # A page fault in the map would hold the interpreter's lock while it waits.
            file = self._opened(segment)
            os.pread(file.descriptor, 1, end - 1)

    def forget(self, segment: int) -> None:
        """Evict a segment file from the OS cache, unless another process has it mapped. Raises OSError."""
        self._open.pop(segment, None)
        evict_from_cache(self.path(segment))

    def close_deleted(self) -> None:
        """Close the segments that another process has deleted. An open file keeps its data on the disk."""
        for segment, found in list(self._open.items()):
            if not os.fstat(found.descriptor).st_nlink:
                self._open.pop(segment, None)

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
    """A page store's append-only segment files. Any thread may read them; one thread appends commits.

    `end` is the position of the next commit. `sizes` has the size of each file, and `bytes` their total.
    """

    def __init__(self, directory: Path, reserve: Path | None = None) -> None:
        """Create the directory of segment (data) files if needed. Call `resume` before the first write."""
        super().__init__(directory)
        self._reserve = reserve
        self.is_on_reserve = reserve is not None and not reserve.exists()
        """True while there is no reserve file. Whoever creates that file resets this."""
        make_directory(directory)
        self.sizes = sizes_in(directory)
        self.bytes = sum(self.sizes.values())
        self.end = FramePosition()
        # The active segment, which is opened on the first append.
        self._path = directory
        self._descriptor = -1
        self._file_bytes = 0

    def close(self) -> None:
        if self._descriptor >= 0 and not self.is_on_reserve:
            os.ftruncate(self._descriptor, self.end.offset)
        self._close_segment()
        super().close()

    def use_reserve(self) -> bool:
        """Make the reserve file the active segment. Return False if that is not possible."""
        if self._reserve is None or not self._reserve.exists():
            return False
        self.rotate()
        self._close_segment()
        with if_space():
            self._reserve.replace(self.path(self.end.segment))
            self._open.pop(self.end.segment, None)
            self.is_on_reserve = True
            sync_directory(self._reserve.parent)
        return not self._reserve.exists()

    def draft(self, *, rotate: bool = False) -> Draft:
        """Start building the next commit. With `rotate`, it goes to a new segment even if it would fit."""
        if rotate or self.end.offset >= SEGMENT_BYTES:
            self.rotate()
        return Draft(self.end)

    def rotate(self) -> None:
        """End the active segment, unless it is empty."""
        if self.end.offset:
            self._close_segment()
            with suppress(FileNotFoundError):  # reads report the pages of a lost segment
                os.truncate(self.path(self.end.segment), self.end.offset)
            self.end = FramePosition(self.end.segment + 1, 0, self.end.number)

    def append(self, draft: Draft, metadata: bytes, *, is_vital: bool = False) -> None:
        """Durably append a commit to the segment file. On SyncFailed or OSError, the partial write is
        removed. Only a commit that `is_vital` may use the last of the reserve."""
        assert draft.at == self.end
        segment, offset, number = self.end
        head = _HEAD.pack(_MAGIC, number, draft.data_bytes, len(metadata))
        hashed = blake3(head)
        for piece in draft.pieces:
            hashed.update(piece)
        pieces = [head, hashed.update(metadata).digest(_DIGEST_BYTES), *draft.pieces, metadata]
        if self._descriptor < 0:
            self._path = self.path(segment)
            self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o644)
            self._file_bytes = os.fstat(self._descriptor).st_size
            sync_directory(self.directory)
        if self.is_on_reserve:
            self._extend(offset + sum(map(len, pieces)) + (0 if is_vital else _LAST_RESORT_BYTES))
        try:
            end = _write(self._descriptor, pieces, offset)
            if end > self._file_bytes:
                self._file_bytes = end
                if end - offset < _PREALLOCATE_BYTES and end < SEGMENT_BYTES:
                    space = bytes(min(_PREALLOCATE_BYTES, SEGMENT_BYTES - end))
                    self._file_bytes += os.pwrite(self._descriptor, space, end)
            sync_file(self._descriptor, self._path)
        except (OSError, SyncFailed):
            os.ftruncate(self._descriptor, offset)
            self._file_bytes = offset
            raise
        self.sizes[segment] = end
        self.bytes += end - offset
        self.end = FramePosition(segment, end, number + 1)

    def remove(self, segment: int) -> None:
        """Delete a segment file whose pages were all deleted or moved. Reads in progress still complete."""
        assert segment != self.end.segment
        self.path(segment).unlink(missing_ok=True)
        self.bytes -= self.sizes.pop(segment)
        self._open.pop(segment, None)

    def _extend(self, size_bytes: int) -> None:
        """Allocate a frame's space first, because undoing a failed write would release the reserve."""
        if size_bytes > self._file_bytes:
            allocate(self._path, size_bytes)
            self._file_bytes = size_bytes

    def _close_segment(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    # -- recovery and scanning ----------------------------------------------------------------

    def resume(self, position: FramePosition) -> Iterator[Frame]:
        """Yield each valid commit from `position` on, then truncate any incomplete write after the last one.
        Raises ValueError if a damaged commit is followed by valid ones."""
        while True:
            frame = self._frame(position, checked=True)
            if frame is None:
                following = FramePosition(position.segment + 1, 0, position.number)
                if (frame := self._frame(following, checked=True)) is None:
                    break
            yield frame
            position = frame.end
        self._check_no_gap(position)
        self._truncate_log(position)

    def frames(self, segment: int, offset: int = 0) -> Iterator[Frame]:
        """Yield the commits (frames) stored in a segment file, without verifying their checksums."""
        position = FramePosition(segment, offset, _ANY)
        while frame := self._frame(position, checked=False):
            yield frame
            position = frame.end

    def _frame(self, at: FramePosition, *, checked: bool) -> Frame | None:
        """Return the commit stored at this file position, or None if it is absent or incomplete."""
        segment, offset, number = at
        try:
            descriptor = self._opened(segment).descriptor
        except FileNotFoundError:
            return None
        front = os.pread(descriptor, _FRONT_BYTES, offset)
        if len(front) < _FRONT_BYTES:
            return None
        magic, its_number, data_bytes, metadata_bytes = _HEAD.unpack_from(front)
        if magic != _MAGIC or number not in (its_number, _ANY):
            return None
        start = offset + _FRONT_BYTES
        metadata = os.pread(descriptor, metadata_bytes, start + data_bytes)
        if len(metadata) < metadata_bytes:
            return None
        if checked:
            hashed = blake3(front[: _HEAD.size])
            for at_byte in range(0, data_bytes, MIB):
                hashed.update(os.pread(descriptor, min(MIB, data_bytes - at_byte), start + at_byte))
            if hashed.update(metadata).digest(_DIGEST_BYTES) != front[_HEAD.size :]:
                return None
        end = FramePosition(segment, start + data_bytes + metadata_bytes, its_number + 1)
        return Frame(FramePosition(segment, start, its_number), metadata, end)

    def _check_no_gap(self, end: FramePosition) -> None:
        """Raise ValueError if the segment files hold a valid commit after the broken one at `end`. A crash
        can break only the last commit, so that means disk corruption."""
        last = (end, FramePosition(end.segment + 1, 0, end.number))
        later = [FramePosition(segment, 0, _ANY) for segment in self.sizes if segment > end.segment + 1]
        for at in (*filter(None, map(self._next_position, last)), *later):
            if self._frame(at, checked=True):
                raise ValueError(f"{self.path(end.segment)} is damaged at byte {end.offset:,}")

    def _next_position(self, at: FramePosition) -> FramePosition | None:
        """Return where the commit at `at` ends according to its header, or None if it has no header."""
        if self.sizes.get(at.segment, 0) <= at.offset:
            return None
        head = os.pread(self._opened(at.segment).descriptor, _HEAD.size, at.offset)
        if len(head) < _HEAD.size or not head.startswith(_MAGIC):
            return None
        _, _, data_bytes, metadata_bytes = _HEAD.unpack(head)
        return FramePosition(at.segment, at.offset + _FRONT_BYTES + data_bytes + metadata_bytes, _ANY)

    def _truncate_log(self, end: FramePosition) -> None:
        for segment in [segment for segment in self.sizes if segment > end.segment]:
            self.path(segment).unlink()
            self.bytes -= self.sizes.pop(segment)
        self.end = end
        size = self.sizes.get(end.segment, 0)
        if size < end.offset:
            # The file was truncated externally. Start a new segment, so that reads of the lost range fail
            # instead of returning new data.
            self.end = FramePosition(end.segment + 1, 0, end.number)
        elif size:
            self._truncate(end, size)

    def _truncate(self, end: FramePosition, size: int) -> None:
        """Clear a data file after its last valid commit, and sync it in case its writer was killed."""
        descriptor = os.open(self.path(end.segment), os.O_RDWR)
        try:
            if not (self.is_on_reserve and _zero(descriptor, end.offset, size)):
                os.ftruncate(descriptor, end.offset)
            sync_file(descriptor, self.path(end.segment))
        finally:
            os.close(descriptor)
        self.bytes -= size - end.offset
        self.sizes[end.segment] = end.offset


def _zero(descriptor: int, start: int, end: int) -> bool:
    """Overwrite the data in a range with zeros. Return False if the file system needs space for that."""
    left_bytes = len(os.pread(descriptor, end - start, start).rstrip(b"\0"))
    with if_space():
        left_bytes -= os.pwrite(descriptor, bytes(left_bytes), start)
    return not left_bytes


def _write(descriptor: int, pieces: list[bytes | memoryview], offset: int) -> int:
    """Write all buffers consecutively from `offset`, and return the end offset."""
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
