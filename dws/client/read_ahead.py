"""Decides how far a seekable file downloads beyond the bytes that its caller has asked for.

A file that is read from its beginning without a jump is streamed to its end. Once the caller has jumped, the
read-ahead is a fraction of the current sequential run. Random reads then fetch only their own chunks, long
runs still need few round trips, and the unused data is bounded by that fraction.
"""

from typing import Final

from dws.protocol.limits import CHUNK_BYTES

#: After a jump, the length of the current sequential run is divided by this to give the read-ahead.
_RUN_DIVISOR: Final = 4


class ReadAhead:
    """The access pattern of one open file, whose first `fetched_bytes` were fetched on opening."""

    def __init__(self, size: int, fetched_bytes: int = 0) -> None:
        self._size = size
        self._run_start = 0
        self._run_end = fetched_bytes
        self._has_jumped = False

    def advance(self, offset: int, wanted_end: int) -> int:
        """Record that the chunk at `offset` is fetched, and return where a download that starts there ends.

        `wanted_end` is the end of the caller's read. The result is a chunk boundary or the end of the file.
        """
        if offset != self._run_end:
            self._run_start, self._has_jumped = offset, True
        self._run_end = offset + CHUNK_BYTES
        # Reading the first chunk alone is no sign of streaming: many formats start with a header.
        if offset > 0 and not self._has_jumped:
            return self._size
        end = max(wanted_end, offset + (offset - self._run_start) // _RUN_DIVISOR)
        return min(self._size, end + -end % CHUNK_BYTES)
