"""Numbered records with checksums, for append-only files whose end may be torn by a crash.

| record field | bytes |
| --- | --- |
| BLAKE3 of the file's key, the record number and the payload | 16 |
| payload length | 4 |
| payload | |
"""

import os
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Final

from blake3 import blake3

_DIGEST_BYTES: Final = 16
_HEAD_BYTES: Final = _DIGEST_BYTES + 4


def checked_record(key: bytes, number: int, payload: bytes) -> bytes:
    return _head(key, number, payload) + payload


def read_checked(path: Path, key: bytes, after: int, offset: int = 0) -> Iterator[tuple[bytes, int]]:
    """Yield each payload and the offset at which its record ends, up to the first invalid record.

    The first record is at `offset`, and must have the number `after` + 1. A missing file has no records.
    Raises OSError.
    """
    if not path.exists():
        return
    with path.open("rb") as file:
        size_bytes = os.fstat(file.fileno()).st_size
        file.seek(offset)
        for number in count(after + 1):
            head = file.read(_HEAD_BYTES)
            payload = file.read(min(int.from_bytes(head[_DIGEST_BYTES:]), size_bytes))
            if head != _head(key, number, payload):
                return
            yield payload, file.tell()


def _head(key: bytes, number: int, payload: bytes) -> bytes:
    digest: bytes = blake3(key + number.to_bytes(8)).update(payload).digest(_DIGEST_BYTES)
    return digest + len(payload).to_bytes(4)
