"""A second copy of the metadata of the frames that a page store's index does not have yet.

Without it, recovery would take a damaged last frame for an incomplete write, and drop all of its pages. A
frame's copy, called a note, is written after the frame's fsync, so it also proves that the frame was
complete. The file of notes is not synced.
"""

import logging
import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from dws.protocol.limits import MIB
from dws.runtime.files.checked_files import content_of

_log = logging.getLogger("dws.store")

RECENT_NAME: Final = "recent-frames"
#: A note begins with the frame's segment and offset, and the length of its fields and metadata.
_NOTE: Final = struct.Struct(">III")
#: The size limit. Each update of the index rewinds the file, so only a full disk lets it grow this large.
_MAX_BYTES: Final = 16 * MIB


class RecentFrames:
    """The notes in a store's directory. Only the writer thread may use this."""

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

    def __iter__(self) -> Iterator[tuple[int, int, bytes]]:
        """Yield the arguments of each `add`. The caller must verify them, and skip those of older frames."""
        content, at = content_of(self._path) or b"", 0
        while at + _NOTE.size <= len(content):
            segment, offset, length = _NOTE.unpack_from(content, at)
            at += _NOTE.size + length
            yield segment, offset, content[at - length : at]
