"""The content of a large benchmark object, generated part by part so that it needs no file.

The content is incompressible, and no two MiB of it are equal. A server can therefore save no work by
recognizing a part that it already has, and a part in the wrong position is detected.
"""

import random
from typing import Final

from dws.protocol.limits import MIB

#: The default part size of aws-cli and boto3.
PART_BYTES: Final = 8 * MIB
_STAMP_BYTES: Final = 8


class LargeObject:
    """An object of `size_bytes`, which must be a multiple of one MiB."""

    def __init__(self, size_bytes: int) -> None:
        self.size_bytes = size_bytes
        self.part_offsets = range(0, size_bytes, PART_BYTES)
        self._noise = random.Random(1).randbytes(MIB - _STAMP_BYTES)

    def part(self, offset: int) -> bytes:
        """Return the part that starts at `offset`. Each MiB of it starts with its own offset."""
        starts = range(offset, min(offset + PART_BYTES, self.size_bytes), MIB)
        return b"".join(piece for start in starts for piece in (start.to_bytes(_STAMP_BYTES), self._noise))
