"""Writes a zip file in pieces, without seeking and without keeping its content.

Files are not compressed, because that would take the CPU time of a process that also serves sites.
"""

import re
import stat
import time
from bisect import bisect_left
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Sequence
from posixpath import splitext
from typing import Final, NamedTuple, cast
from zipfile import ZipFile, ZipInfo

from dws.primitives.packed_list import PackedList
from dws.protocol.limits import KIB
from dws.web.base.transfers.fair_threads import in_thread
from patterns.pieces import Chunk

_PIECE_MIN_BYTES: Final = 64 * KIB
_BLOCK_HEADERS: Final = 100
#: The attributes of a header that `zipfile` sets while it writes the file.
_WRITTEN: Final = ("CRC", "compress_size", "header_offset", "flag_bits", "create_version", "extract_version")
#: The format has dates from 1980 to 2107.
_EARLIEST, _LATEST = 315_532_800, 4_354_819_198
#: Windows would take these for a separator, a drive, and the parent folder. It also refuses control
#: characters, and unzip drops them, so that two names could become one.
_UNSAFE: Final = re.compile(r"[\\\x00-\x1f\x7f]|(?<=(?<![^/])[A-Za-z]):|(?<![^/])[. ]+(?![^/])")


class Member(NamedTuple):
    path: str
    size_bytes: int
    modified_at: float
    content: AsyncIterator[bytes | memoryview]


class _Pipe:
    """A buffer without a position, which makes `zipfile` write each checksum after its file."""

    def __init__(self) -> None:
        self.data = bytearray()
        self.overflow: PackedList[bytes] | None = None
        """While the central directory is written, this list takes the data whenever the buffer is full."""

    def write(self, data: Chunk, /) -> int:
        self.data += data
        if self.overflow is not None and len(self.data) >= _PIECE_MIN_BYTES:
            self.overflow.append(self.take())
        return len(data)

    def flush(self) -> None:
        """Do nothing, because the owner takes the bytes."""

    def close(self) -> None:
        """Do nothing, because there is no file."""

    def take(self) -> bytes:
        data, self.data = bytes(self.data), bytearray()
        return data


class _Directory:
    """The central directory of a zip file, which is kept compressed until it is written.

    `zipfile` keeps an object for each file, and a slow download would hold those for hours.
    """

    def __init__(self) -> None:
        self._headers = PackedList(list[tuple[str, int, float, list[int]]], _BLOCK_HEADERS)

    def add(self, header: ZipInfo, modified_at: float) -> None:
        written = [getattr(header, name) for name in _WRITTEN]
        self._headers.append((header.filename, header.file_size, modified_at, written))

    def __len__(self) -> int:
        return len(self._headers)

    def __iter__(self) -> Iterator[ZipInfo]:
        for path, size_bytes, modified_at, written in self._headers:
            header = _header(path, size_bytes, modified_at)
            for name, value in zip(_WRITTEN, written, strict=True):
                setattr(header, name, value)
            yield header


def safe_paths(paths: Sequence[str]) -> Iterator[str]:
    """Yield a unique path for each relative page name, which stays inside the folder where it is unpacked.

    A file gets a number if its path is already taken, or is also that of a folder.
    """
    cleaned = [_UNSAFE.sub("_", path) for path in paths]
    ordered, taken, clashes = sorted(cleaned), set(paths), Counter[str]()

    def is_folder(path: str) -> bool:
        index = bisect_left(ordered, f"{path}/")
        return index < len(ordered) and ordered[index].startswith(f"{path}/")

    for original, clean in zip(paths, cleaned, strict=True):
        path = clean
        while (path != original and path in taken) or is_folder(path):
            clashes[clean] += 1
            stem, suffix = splitext(clean)
            path = f"{stem} ({clashes[clean] + 1}){suffix}"
        taken.add(path)
        yield path


async def zip_pieces(members: AsyncIterator[Member], owner: str = "") -> AsyncGenerator[bytes, None]:
    """Yield a zip file for `owner`. After an error, it ends without the directory that makes it valid."""
    pipe, directory = _Pipe(), _Directory()
    with ZipFile(pipe, "w") as archive:
        async for member in members:
            with archive.open(_header(member.path, member.size_bytes, member.modified_at), "w") as file:
                async for part in member.content:
                    file.write(part)
                    if len(pipe.data) >= _PIECE_MIN_BYTES:
                        yield pipe.take()
            directory.add(archive.filelist.pop(), member.modified_at)
            archive.NameToInfo.clear()
        # Closing only counts the headers and iterates over them, and writes all of them at once.
        archive.filelist = cast(list[ZipInfo], directory)
        pipe.overflow = last_pieces = PackedList(list[bytes], 1)
        await in_thread(owner, archive.close)
    archive.filelist = []
    del directory
    for piece in last_pieces:
        yield piece
    yield pipe.take()


def _header(path: str, size_bytes: int, modified_at: float) -> ZipInfo:
    header = ZipInfo(path, time.gmtime(min(max(modified_at, _EARLIEST), _LATEST))[:6])
    header.file_size = size_bytes  # `zipfile` decides by this whether the file needs zip64
    header.external_attr = (stat.S_IFREG | 0o644) << 16
    return header
