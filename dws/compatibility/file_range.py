"""The body type for byte ranges of files that releases up to 0.6.0 had. It may wait for the disk."""

import os
from collections.abc import Iterable
from pathlib import Path

from dws.web.server.writer import ContentRange


class _Slices:
    """Byte ranges of files, given as (path, start, end), as one `Content`. No file stays open."""

    def __init__(self, slices: Iterable[tuple[Path, int, int]]) -> None:
        self._slices = list(slices)

    def send(self, socket: int, start: int, end: int) -> int:
        path, offset, size_bytes = self._locate(start, end)
        with path.open("rb", buffering=0) as file:
            return os.sendfile(socket, file.fileno(), offset, size_bytes)

    def read(self, start: int, end: int) -> bytes:
        path, offset, size_bytes = self._locate(start, end)
        with path.open("rb", buffering=0) as file:
            return os.pread(file.fileno(), size_bytes, offset)

    def _locate(self, start: int, end: int) -> tuple[Path, int, int]:
        for path, first, last in self._slices:
            if start < last - first:
                return path, first + start, min(end, last - first) - start
            start, end = start - (last - first), end - (last - first)
        raise OSError("the files have fewer bytes than the response")


class FileRange(ContentRange):
    """The bytes of a sequence of files that are still to be sent."""

    def __init__(self, slices: Iterable[tuple[Path, int, int]], size_bytes: int) -> None:
        super().__init__(_Slices(slices), 0, size_bytes)

    def close(self) -> None:
        """Do nothing, because no file stays open."""
