"""Numbered records with checksums, for append-only files whose end may be torn by a crash.

| record field | bytes |
| --- | --- |
| BLAKE3 of the file's key, the record number and the payload | 16 |
| payload length | 4 |
| payload | |
"""

import errno
import os
from collections.abc import Iterable, Iterator
from itertools import count
from pathlib import Path
from typing import BinaryIO, Final

from blake3 import blake3

from dws.runtime.files.checked_files import exists

_DIGEST_BYTES: Final = 16
_HEAD_BYTES: Final = _DIGEST_BYTES + 4
_PIECE_BYTES: Final = 1 << 20


def checked_record(key: bytes, number: int, payload: bytes) -> bytes:
    return _head(key, number, [payload]) + payload


def write_at(descriptor: int, data: bytes, offset: int, path: Path) -> None:
    """Write to the open file `path`. A short write raises OSError, as a full disk does."""
    if os.pwrite(descriptor, data, offset) < len(data):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))


def read_checked(path: Path, key: bytes, after: int, offset: int = 0) -> Iterator[tuple[bytes, int]]:
    """Yield each payload and the offset at which its record ends, up to the first invalid record.

    The first record is at `offset`, and must have the number `after` + 1. A missing file has no records.
    Raises OSError.
    """
    if not exists(path):
        return
    with path.open("rb") as file:
        file.seek(offset)
        for number in count(after + 1):
            head = file.read(_HEAD_BYTES)
            length, start = int.from_bytes(head[_DIGEST_BYTES:]), file.tell()
            # A damaged length could exhaust the memory, so a long payload is verified before it is loaded.
            if length > _PIECE_BYTES:
                if head != _head(key, number, _pieces(file, length)):
                    return
                file.seek(start)
            if head != _head(key, number, [payload := file.read(length)]):
                return
            yield payload, file.tell()


def _pieces(file: BinaryIO, length: int) -> Iterator[bytes]:
    return (file.read(min(_PIECE_BYTES, length - at)) for at in range(0, length, _PIECE_BYTES))


def _head(key: bytes, number: int, payload: Iterable[bytes]) -> bytes:
    hasher, length = blake3(key + number.to_bytes(8)), 0
    for piece in payload:
        hasher.update(piece)
        length += len(piece)
    return hasher.digest(_DIGEST_BYTES) + length.to_bytes(4)
