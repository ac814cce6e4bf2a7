"""Append-only segment files, which hold a page store's commits as a sequence of frames.

    segments/<number, 8 hex>    frames; segment numbers increase and are never reused

| frame field | bytes |
| --- | --- |
| `dws5`, consecutive frame number, data length, metadata length | 4, 8, 4, 4 |
| the store's salt, BLAKE3 of the data | 8, 8 |
| BLAKE3 of the frame's position, the fields above and the metadata | 8 |
| data: page content | |
| metadata (see page_log.py) | |

After a damaged frame, a reader searches for the next one. Page content is never taken for one: a copy of a
real frame has the wrong position, and clients do not know the random salt. The *legacy* frames of formats 3
and 4 begin with `dwsF`, and have one digest of 16 bytes in place of the salt and the two digests.

Zeros may follow the last frame. They preallocate space, because syncing a write within a file takes half as
long as syncing a write that extends it.

Frames are written and synced one at a time, so a crash leaves at most one incomplete frame, at the end. It
was never acknowledged, and recovery truncates it. An incomplete frame anywhere else means disk corruption.

On a full disk, the store's reserve file becomes the active segment. Until there is a new reserve file, the
zeros after the last frame are the only space for deletions, so neither a stop nor a recovery truncates them.
"""

import errno
import logging
import os
import random
import re
import stat
import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import count, takewhile
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from blake3 import blake3

from dws.protocol.limits import KIB, MIB
from dws.runtime.files.checked_files import content_of, entries_of, evict_from_cache, exists
from dws.runtime.files.store_directory import (
    SyncFailed,
    allocate,
    if_space,
    make_directory,
    sync_directory,
    sync_file,
)
from dws.stores.disk.page_cache import evict, open_without_read_ahead, read_cached, read_without_caching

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
#: A power loss may leave any sector of a write unwritten.
_SECTOR_BYTES: Final = 512
#: A segment whose frames stay unreadable for this long probably has a bad sector.
_BAD_SECTOR_S: Final = 600.0

_MAGIC: Final = b"dws5"
_LEGACY_MAGIC: Final = b"dwsF"
_HEAD: Final = struct.Struct(">4sQII")
_FIELD_BYTES: Final = 8
_FRONT_BYTES: Final = _HEAD.size + 3 * _FIELD_BYTES
_LEGACY_DIGEST_BYTES: Final = 16
_SALT: Final = slice(_HEAD.size, _HEAD.size + _FIELD_BYTES)
_EXTENT: Final = struct.Struct(">III")
_NAME: Final = re.compile(r"[0-9a-f]{8}")

EXTENT_BYTES: Final = _EXTENT.size
#: An extent begins with its segment and its offset. These bytes sort in the order of writing.
POSITION_BYTES: Final = 8
#: The segment number of the pages that only an index of format 2 to 4 describes.
NO_SEGMENT: Final = -1

_log = logging.getLogger("dws.store")

RECENT_NAME: Final = "recent-frames"
#: A note begins with the frame's segment and offset, and the length of its fields and metadata.
_NOTE: Final = struct.Struct(">III")
#: The size limit. Each update of the index rewinds the file, so only a full disk lets it grow this large.
_MAX_BYTES: Final = 16 * MIB


class RecentFrames:
    """A second copy of the metadata of the frames that the index lacks. Only the writer thread may use it.

    Without it, recovery would take a damaged last frame for an incomplete write, and drop all of its pages. A
    frame's copy, called a note, is written after the frame's fsync, so it also proves that the frame was
    complete. The file of notes is not synced.
    """

    def __init__(self, store: Path) -> None:
        self._path = store / RECENT_NAME
        self._descriptor = -1
        self._end = 0

    def add(self, segment: int, offset: int, description: bytes) -> None:
        """Save a frame's header and metadata. Errors are only logged, because the commit has succeeded."""
        try:
            if self._descriptor < 0:
                self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o644)
            if self._end < _MAX_BYTES:
                note = _NOTE.pack(segment, offset, len(description)) + description
                self._end += os.pwrite(self._descriptor, note, self._end)
        except OSError as error:
            _log.debug("cannot write %s: %s", self._path, error)

    def rewind(self) -> None:
        """Let the next note overwrite the first one, or begin a new file if this one was deleted."""
        self._end = 0
        if self._descriptor >= 0 and not os.fstat(self._descriptor).st_nlink:
            self.close()

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def __iter__(self) -> Iterator[tuple[int, int, bytes, bytes]]:
        """Yield the segment, offset, header and metadata in each valid note. Some may be of older frames."""
        content, at = content_of(self._path) or b"", 0
        while at + _NOTE.size <= len(content):
            segment, offset, length = _NOTE.unpack_from(content, at)
            at += _NOTE.size + length
            description = content[at - length : at]
            front, metadata = description[:_FRONT_BYTES], description[_FRONT_BYTES:]
            if front[-_FIELD_BYTES:] == _metadata_digest(segment, offset, front[:-_FIELD_BYTES], metadata):
                yield segment, offset, front, metadata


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
    front: bytes = b""  # the header: all fields before the data

    @property
    def offset(self) -> int:
        return self.data.offset - len(self.front)

    @property
    def is_legacy(self) -> bool:
        return self.front.startswith(_LEGACY_MAGIC)


class Draft:
    """A commit being built in memory, and the position in the segment files where it will be appended."""

    def __init__(self, at: FramePosition) -> None:
        self.at = at
        self.pieces: list[bytes | memoryview] = []
        self.data_bytes = 0
        self.evicted: list[tuple[int, int]] = []
        """The ranges of the data, as (start, end), that leave the page cache once they are durable."""

    def add(self, data: bytes | memoryview) -> bytes:
        """Add page content to this commit, and return its future location (segment file, offset, size)."""
        extent = pack_extent(self.at.segment, self.at.offset + _FRONT_BYTES + self.data_bytes, len(data))
        self.pieces.append(data)
        self.data_bytes += len(data)
        return extent


def pack_extent(segment: int, offset: int, size: int) -> bytes:
    return _EXTENT.pack(segment, offset, size)


#: Decode an extent into (segment, offset, size).
unpack_extent: Final[Callable[[bytes], tuple[int, int, int]]] = _EXTENT.unpack_from


class _Open:
    """An open segment. The file is closed when the last reader drops its reference."""

    __slots__ = ("descriptor",)

    def __init__(self, path: Path) -> None:
        self.descriptor = open_without_read_ahead(path)

    def __del__(self, close: Callable[[int], None] = os.close) -> None:
        if hasattr(self, "descriptor"):
            close(self.descriptor)


@lru_cache(_OPEN_MAX)
def _segment_path(directory: Path, segment: int) -> Path:
    """Return a segment's path. It is cached, because building it costs as much as reading a page."""
    return directory / f"{segment:08x}"


def sizes_in(directory: Path) -> dict[int, int]:
    """Return the size in bytes of each segment file in the directory, by file number."""
    sizes = {}
    for path in entries_of(directory):
        with suppress(FileNotFoundError):  # a running server has compacted the segment
            if _NAME.fullmatch(path.name) and stat.S_ISREG((status := path.stat()).st_mode):
                sizes[int(path.name, 16)] = status.st_size
    return sizes


class SegmentReader:
    """A reader of the append-only segment files that hold small pages, usable from any thread or process."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.salt = b""
        self._open: dict[int, _Open] = {}

    def path(self, segment: int) -> Path:
        return _segment_path(self.directory, segment)

    def read(self, segment: int, offset: int, size: int) -> bytes:
        """Read up to `size` bytes from a segment file. Raises OSError, including ENOENT."""
        file = self._opened(segment)
        return os.pread(file.descriptor, size, offset)

    def read_cached(self, segment: int, offset: int, size: int) -> bytes | None:
        """Return the bytes if the segment is open and they are in the page cache. Raises OSError."""
        file = self._open.get(segment)
        return None if file is None else read_cached(file.descriptor, offset, size)

    def read_in_order(self, segment: int, offset: int, size: int) -> bytes:
        """Read like `read`, but let the kernel read ahead, for a caller that goes through a whole segment."""
        with self.path(segment).open("rb", buffering=0) as file:
            return os.pread(file.fileno(), size, offset)

    def is_open(self, segment: int) -> bool:
        return segment in self._open

    def keep_open(self, segment: int) -> None:
        """Open a segment for `read_cached`. Raises OSError."""
        self._opened(segment)

    def forget(self, segment: int) -> None:
        """Evict a segment file from the OS cache. Raises OSError."""
        self._open.pop(segment, None)
        evict_from_cache(self.path(segment))

    def close_deleted(self) -> None:
        """Close the segments that another process has deleted. An open file keeps its data on the disk."""
        for segment, found in list(self._open.items()):
            if not os.fstat(found.descriptor).st_nlink:
                self._open.pop(segment, None)

    def close(self) -> None:
        self._open.clear()

    def frames(self, segment: int, offset: int = 0) -> Iterator[Frame]:
        """Yield a segment's frames, except those with damaged metadata. Legacy frames are not verified."""
        with suppress(FileNotFoundError), self.path(segment).open("rb", buffering=0) as file:
            while frame := _read_frame(file, segment, offset) or self._search(file, segment, offset):
                self._learn_salt(frame)
                yield frame
                offset = frame.end.offset

    def is_whole(self, frame: Frame) -> bool:
        """Return True if a frame's data matches its digest."""
        segment, start, _ = frame.data
        end = frame.end.offset - (0 if frame.is_legacy else len(frame.metadata))
        hashed = blake3(frame.front[: _HEAD.size] if frame.is_legacy else b"")
        with self.path(segment).open("rb", buffering=0) as file:
            for offset in range(start, end, MIB):
                hashed.update(os.pread(file.fileno(), min(MIB, end - offset), offset))
        expected = frame.front[_HEAD.size :] if frame.is_legacy else frame.front[_SALT.stop : -_FIELD_BYTES]
        return hashed.digest(len(expected)) == expected

    def _learn_salt(self, frame: Frame | None) -> None:
        if not self.salt and frame and not frame.is_legacy:
            self.salt = frame.front[_SALT]

    def _search(self, file: BinaryIO, segment: int, offset: int) -> Frame | None:
        """Return the first valid frame after `offset`."""
        while block := os.pread(file.fileno(), MIB + _FRONT_BYTES, offset):
            for other in sizes_in(self.directory) if not self.salt and _MAGIC in block else ():
                with self.path(other).open("rb", buffering=0) as other_file:
                    self._learn_salt(_read_frame(other_file, other, 0))
            for match in re.finditer(_MAGIC, block):
                has_salt = block.startswith(self.salt, match.start() + _SALT.start)
                if has_salt and (frame := _read_frame(file, segment, offset + match.start())):
                    return frame
            offset += MIB
        return None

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
        self.recent = RecentFrames(directory.parent)
        self.damaged: set[int] = set()
        """The segments that have lost frames. Compaction empties them, with the help of the index."""
        self.outdated: set[int] = set()
        """Segments to compact without a report: they have legacy frames, or damage that was reported."""
        self._unreadable_since: dict[int, float] = {}  # by segment
        # The active segment, which is opened on the first append.
        self._path = directory
        self._descriptor = -1
        self._file_bytes = 0

    def close(self) -> None:
        if self._descriptor >= 0 and not self.is_on_reserve:
            os.ftruncate(self._descriptor, self.end.offset)
        self._close_segment()
        self.recent.close()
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
        if self._descriptor >= 0:
            # Avoid fstat: it makes Linux update the mtime on the next write, which slows the fsync.
            is_short = os.lseek(self._descriptor, 0, os.SEEK_END) < self.end.offset
            # `access` also returns False after a read error, which `exists` raises.
            if is_short or not (os.access(self._path, os.F_OK) or exists(self._path)):
                self.damaged.add(self.end.segment)
                self._close_segment()
                rotate = True
        if rotate or self.end.offset >= SEGMENT_BYTES:
            self.rotate()
        return Draft(self.end)

    def rotate(self) -> None:
        """End the active segment, unless it is empty."""
        if self.end.offset:
            self._close_segment()
            with suppress(FileNotFoundError):  # reads report the pages of a lost segment
                os.truncate(self.path(self.end.segment), self.end.offset)
            self._begin_segment()

    def _begin_segment(self) -> None:
        segment = self.end.segment + 1
        while exists(self.path(segment)):
            segment += 1
        self.end = FramePosition(segment, 0, self.end.number)

    def append(self, draft: Draft, metadata: bytes, *, is_vital: bool = False) -> None:
        """Durably append a commit to the segment file. On SyncFailed or OSError, the partial write is
        removed. Only a commit that `is_vital` may use the last of the reserve."""
        assert draft.at == self.end
        segment, offset, number = self.end
        head = _HEAD.pack(_MAGIC, number, draft.data_bytes, len(metadata))
        hashed = blake3()
        for piece in draft.pieces:
            hashed.update(piece)
        head += self.salt + hashed.digest(_FIELD_BYTES)
        front = head + _metadata_digest(segment, offset, head, metadata)
        pieces = [front, *draft.pieces, metadata]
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
        for first, last in draft.evicted:
            evict(self._descriptor, offset + _FRONT_BYTES + first, offset + _FRONT_BYTES + last)
        self.sizes[segment] = end
        self.bytes += end - offset
        self.end = FramePosition(segment, end, number + 1)
        self.recent.add(segment, offset, front + metadata)

    def remove(self, segment: int) -> None:
        """Delete a segment file whose pages were all deleted or moved. Reads in progress still complete."""
        assert segment != self.end.segment
        self.path(segment).unlink(missing_ok=True)
        self.bytes -= self.sizes.pop(segment)
        self.damaged.discard(segment)
        self.outdated.discard(segment)
        self._open.pop(segment, None)
        self._unreadable_since.pop(segment, None)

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

    def resume(
        self, position: FramePosition, *, truncate: bool = True, indexed: Iterable[int] = ()
    ) -> Iterator[Frame]:
        """Yield each valid commit from `position` on, and note the segments in which some are missing.

        Afterwards, remove an incomplete write at the end. Without `truncate`, treat it as damage instead.
        `indexed` has the segments that the index lists. Other files count only if this store wrote them.
        """
        complete = set(self._restore_recent(position))
        strays = self._strays_among(self.sizes.keys() - indexed, position)
        self.bytes -= sum(map(self.sizes.pop, strays))
        self.outdated -= strays
        for frame in self._committed(position, complete):
            segment = frame.data.segment
            if segment != position.segment:
                self._check_end(position)
            if frame.offset != (position.offset if segment == position.segment else 0):
                self.damaged.add(segment)
            self.damaged.update(filter(self.sizes.__contains__, range(position.segment + 1, segment)))
            if frame.is_legacy:
                self.outdated.add(segment)
            yield frame
            position = frame.end
        self.salt = self.salt or os.urandom(_FIELD_BYTES)
        self.end = position
        for segment in [each for each in self.sizes if each > position.segment]:
            self.bytes -= self.sizes.pop(segment)
        if truncate:
            self._delete_unfinished_segment()
        size = self.sizes.get(position.segment, 0)
        if position.segment in strays:
            self._begin_segment()
        elif size < position.offset or not (truncate or self._check_end(position)):
            # Reads of a lost range must fail instead of returning new data.
            self._begin_segment()
        elif size:
            self._truncate(position, size)

    def expect(self, sizes: dict[int, int], active: int) -> None:
        """Mark segments as damaged if they are missing or shorter than at the last checkpoint.

        `sizes` has their sizes at that checkpoint, and `active` is the segment that was being written.
        """
        for segment, size in sizes.items():
            if is_short := self.sizes.get(segment, 0) < size:
                self.damaged |= {segment} - self.outdated
            if is_short or segment < active:  # a power loss may have left preallocated zeros
                self.sizes[segment] = size
        self.bytes = sum(self.sizes.values())

    def scrub(self, clock: Callable[[], float]) -> Iterator[None]:
        """Verify the metadata of all frames, one in each step, and note the segments that need a rewrite."""
        # In a fixed order, a server that restarts often would never reach the last segments.
        sizes = list(self.sizes.items())
        for segment, size in random.sample(sizes, len(sizes)):
            offset, since = 0, self._unreadable_since.pop(segment, clock())
            try:
                with self.path(segment).open("rb", buffering=0) as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
                    while frame := _read_frame(file, segment, offset, read_without_caching):
                        if (offset := frame.end.offset) >= size:
                            break
                        yield
            except OSError as error:
                if error.errno not in (errno.EIO, errno.ENOENT):
                    raise
                if error.errno == errno.EIO and clock() - since < _BAD_SECTOR_S:
                    self._unreadable_since[segment], offset = since, size
            if offset < size and segment in self.sizes and segment not in self.outdated:
                self.damaged.add(segment)
            yield

    def _strays_among(self, unlisted: set[int], start: FramePosition) -> set[int]:
        """Return the files that are named like segments, but have no frame of this store."""
        salt = self.salt  # empty in a rebuild, which therefore accepts the frames of any store

        def is_own(segment: int) -> bool:
            if segment == start.segment and (start.offset or self._may_begin_with(segment, start.number)):
                return True
            return any(it.is_legacy or it.front.startswith(salt, _SALT.start) for it in self.frames(segment))

        return {each for each in sorted(unlisted) if not is_own(each)}

    def _may_begin_with(self, segment: int, number: int) -> bool:
        """Return True if a file begins with the frame of this number, or with what a crash leaves of it."""
        with self.path(segment).open("rb") as file:
            written = file.read(_SECTOR_BYTES).rstrip(b"\0")
        expected = (magic + number.to_bytes(_FIELD_BYTES) for magic in (_MAGIC, _LEGACY_MAGIC))
        return any(each.startswith(written[: len(each)]) for each in expected)

    def _delete_unfinished_segment(self) -> None:
        """Delete a new segment whose first write was interrupted. Stray files may precede its number."""
        for segment in takewhile(lambda each: self.path(each).exists(), count(self.end.segment + 1)):
            if self.path(segment).is_file() and self._may_begin_with(segment, self.end.number):
                self.path(segment).unlink()

    def _committed(self, start: FramePosition, complete: set[bytes]) -> Iterator[Frame]:
        """Yield the frames from `start` on. `complete` has the headers of frames that are known to be synced.

        Only the last frame can be incomplete, so damaged data in another one costs only the affected pages.
        """
        last = None
        for segment in sorted(each for each in self.sizes if each >= start.segment):
            for frame in self.frames(segment, start.offset if segment == start.segment else 0):
                if not frame.is_legacy or self.is_whole(frame):
                    if last:
                        yield last
                    last = frame
        if last and (last.front in complete or self.is_whole(last)):
            yield last

    def _restore_recent(self, start: FramePosition) -> Iterator[bytes]:
        """Repair the frames from `start` on with their copies in `recent-frames`, and yield the headers."""
        found_sizes = dict(self.sizes)
        for segment, offset, front, metadata in self.recent:
            if (segment, offset) < start[:2] or offset >= found_sizes.get(segment, 0):
                continue
            with self.path(segment).open("r+b", buffering=0) as file:
                if _read_frame(file, segment, offset) is None:
                    _, _, data_bytes, _ = _HEAD.unpack_from(front)
                    _write(file.fileno(), [front], offset)
                    end = _write(file.fileno(), [metadata], offset + _FRONT_BYTES + data_bytes)
                    sync_file(file.fileno(), self.path(segment))
                    self.bytes += max(0, end - self.sizes[segment])
                    self.sizes[segment] = max(end, self.sizes[segment])
                    self.damaged.add(segment)  # compaction checks the content, and reports the repair
            yield front

    def _check_end(self, end: FramePosition) -> bool:
        """Return True if only zeros follow a segment's last valid frame. Otherwise note the damage."""
        rest = range(end.offset, self.sizes.get(end.segment, 0), MIB)
        is_clean = not any(self.read_in_order(end.segment, offset, MIB).strip(b"\0") for offset in rest)
        if not is_clean:
            self.damaged.add(end.segment)
        return is_clean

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


def _metadata_digest(segment: int, offset: int, head: bytes, metadata: bytes) -> bytes:
    return blake3(pack_extent(segment, offset, 0) + head).update(metadata).digest(_FIELD_BYTES)


def _read_frame(
    file: BinaryIO, segment: int, offset: int, read: Callable[[int, int, int], bytes] | None = None
) -> Frame | None:
    """Return the frame at this position, or None if there is none or its metadata is damaged."""
    read = read or os.pread
    front = read(file.fileno(), _FRONT_BYTES, offset)
    if len(front) < _HEAD.size or not front.startswith((_MAGIC, _LEGACY_MAGIC)):
        return None
    magic, number, data_bytes, metadata_bytes = _HEAD.unpack_from(front)
    start = offset + (_FRONT_BYTES if magic == _MAGIC else _HEAD.size + _LEGACY_DIGEST_BYTES)
    end = FramePosition(segment, start + data_bytes + metadata_bytes, number + 1)
    if end.offset > os.fstat(file.fileno()).st_size:
        return None
    metadata = read(file.fileno(), metadata_bytes, start + data_bytes)
    head, digest = front[:-_FIELD_BYTES], front[-_FIELD_BYTES:]
    if magic == _MAGIC and digest != _metadata_digest(segment, offset, head, metadata):
        return None
    return Frame(FramePosition(segment, start, number), metadata, end, front[: start - offset])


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
