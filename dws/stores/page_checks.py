"""Whether the bytes of a page are right: on the disk, and for doubted pages also where readers get them.

What lives here: reading what a record tells of, and its digests. What must not: records (page_reader.py), and
what becomes of a page that is not right.
"""

from typing import Final

from blake3 import blake3

from dws.limits import CHUNK_BYTES
from dws.messages import Record
from dws.stores.disk_reads import DiskReads
from dws.stores.interface import Part
from dws.stores.page_files import PageFiles
from dws.stores.segments import SegmentReader, unpack_extent

_DIGEST_BYTES: Final = 32


def has_digest(data: bytes | memoryview, record: Record) -> bool:
    """Of a page that is read as a whole."""
    return len(data) == record.size and blake3(data).digest() == record.digest


class PageChecks:
    """Both methods raise OSError for what cannot be read."""

    def __init__(self, files: PageFiles, segments: SegmentReader, disk: DiskReads) -> None:
        self._files = files
        self._segments = segments
        self._disk = disk

    def small(self, record: Record, extent: bytes, part: Part) -> bool:
        """A page that lies in a segment."""
        segment, offset, size = unpack_extent(extent)
        data = self._disk.read(self._segments.path(segment), offset, size)
        if not has_digest(data, record):
            return False
        if part.doubted and self._segments.read(segment, offset, size) != data:
            self._segments.forget(segment)
            return self._segments.read(segment, offset, size) == data
        return True

    def large(self, key: bytes, record: Record, digests: bytes, part: Part) -> bool:
        """Chunks of a page that has a file. digests: the page's list of them, empty for one chunk."""
        if digests and blake3(digests).digest() != record.list_digest:
            return False
        if self._files.size(key) != record.size:
            return False
        expected = digests or record.digest
        last = min(part.chunk + part.chunks, -(-record.size // CHUNK_BYTES))
        return all(
            self._chunk(key, chunk, expected[_DIGEST_BYTES * chunk :][:_DIGEST_BYTES], part.doubted)
            for chunk in range(part.chunk, last)
        )

    def _chunk(self, key: bytes, chunk: int, digest: bytes, doubted: bool) -> bool:
        start = chunk * CHUNK_BYTES
        data = self._disk.read(self._files.path(key), start, CHUNK_BYTES)
        if blake3(data).digest() != digest:
            return False
        if doubted and self._files.read(key, start, len(data)) != data:
            self._files.forget(key)
            return self._files.read(key, start, len(data)) == data
        return True
