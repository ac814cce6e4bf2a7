"""Writes a zip file in pieces, without seeking and without keeping its content.

Files are not compressed, because that would take the CPU time of a process that also serves sites.
"""

import asyncio
import io
import re
import stat
import time
from bisect import bisect_left
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Sequence
from posixpath import splitext
from typing import Final, NamedTuple
from zipfile import ZipFile, ZipInfo

from dws.protocol.limits import KIB

_PIECE_MIN_BYTES: Final = 64 * KIB
#: The format has dates from 1980 to 2107.
_EARLIEST, _LATEST = 315_532_800, 4_354_819_198
#: Windows would take these for a separator, a drive, and the parent folder.
_UNSAFE: Final = re.compile(r"\\|(?<=(?<![^/])[A-Za-z]):|(?<![^/])[. ]+(?![^/])")


class Member(NamedTuple):
    path: str
    size_bytes: int
    modified_at: float
    content: AsyncIterator[bytes | memoryview]


class _Pipe(io.BytesIO):
    """A buffer without a position, which makes `zipfile` write each checksum after its file."""

    def tell(self) -> int:
        raise io.UnsupportedOperation

    @property
    def size_bytes(self) -> int:
        return super().tell()

    def take(self) -> bytes:
        data = self.getvalue()
        self.seek(0)
        self.truncate()
        return data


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


async def zip_pieces(members: AsyncIterator[Member]) -> AsyncGenerator[bytes, None]:
    """Yield a zip file. After an error, it ends without the directory that makes it valid."""
    pipe = _Pipe()
    with ZipFile(pipe, "w") as archive:
        try:
            async for member in members:
                with archive.open(_header(member), "w") as file:
                    async for part in member.content:
                        file.write(part)
                        if pipe.size_bytes >= _PIECE_MIN_BYTES:
                            yield pipe.take()
        except BaseException:
            archive.filelist.clear()  # Writing a directory that is never sent would block the event loop.
            raise
        await asyncio.to_thread(archive.close)
    yield pipe.take()


def _header(member: Member) -> ZipInfo:
    header = ZipInfo(member.path, time.gmtime(min(max(member.modified_at, _EARLIEST), _LATEST))[:6])
    header.file_size = member.size_bytes  # `zipfile` decides by this whether the file needs zip64
    header.external_attr = (stat.S_IFREG | 0o644) << 16
    return header
