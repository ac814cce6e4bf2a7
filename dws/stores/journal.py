"""A write-ahead journal: a store's latest steps are durable here until it applies many at once.

What it promises: what was appended is durable on return, after one sync, of a file that does not grow. Read
after any crash, it gives all of that in order, and at most one step more, whose writer was never answered.
What lives elsewhere: what a step says, and which the store has taken in.

    numbers of steps begin with 1 in each file, and go on when it is written from its beginning again

| of a step | bytes |
| --- | --- |
| BLAKE3 of the file's key, the step's number and its text | 16 |
| length of the text | 4 |
| the text | |

So whatever is left behind the last step, of an earlier round or another file, is never taken for a step.
"""

import errno
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from blake3 import blake3

from dws.limits import MIB
from dws.stores.store_directory import sync_directory, sync_file

JOURNAL_BYTES: Final = MIB
_DIGEST_BYTES: Final = 16
_HEAD_BYTES: Final = _DIGEST_BYTES + 4


class Journal:
    """A new one, in the place of any that is there. For one thread. key: of this file alone."""

    def __init__(self, path: Path, key: bytes) -> None:
        """Raises OSError, SyncFailed."""
        self.number = 0
        """Of the last step."""
        self._path = path
        self._key = key
        self._end = 0
        self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644)
        try:
            self._write(bytes(JOURNAL_BYTES), 0)
            sync_file(self._descriptor, path)
            sync_directory(path.parent)
        except BaseException:
            self.close()
            raise

    def append(self, text: bytes) -> bool:
        """Whether there was room. Raises SyncFailed or OSError: then nobody knows whether it is there."""
        step = _framed(self._key, self.number + 1, text)
        if self._end + len(step) > JOURNAL_BYTES:
            return False
        self._write(step, self._end)
        sync_file(self._descriptor, self._path)
        self._end += len(step)
        self.number += 1
        return True

    def begin_again(self) -> None:
        """The store has taken in all steps, and knows the number of the last one, durably."""
        self._end = 0

    def close(self) -> None:
        os.close(self._descriptor)

    def _write(self, data: bytes, offset: int) -> None:
        if os.pwrite(self._descriptor, data, offset) < len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._path))


def read(path: Path, key: bytes, after: int) -> Iterator[bytes]:
    """What a writer that was killed has appended since that step, with which the file began again; nothing if
    there is no such file."""
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return
    begin, number = 0, after + 1
    while begin + _HEAD_BYTES <= len(data):
        text_begin = begin + _HEAD_BYTES
        end = text_begin + int.from_bytes(data[begin + _DIGEST_BYTES : text_begin])
        if _framed(key, number, data[text_begin:end]) != data[begin:end]:
            return
        yield data[text_begin:end]
        begin, number = end, number + 1


def _framed(key: bytes, number: int, text: bytes) -> bytes:
    digest = blake3(key + number.to_bytes(8) + text).digest(_DIGEST_BYTES)
    return digest + len(text).to_bytes(4) + text
