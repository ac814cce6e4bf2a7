"""The CRC32C checksums of the blocks of large pages. They verify a read more cheaply than BLAKE3.

A block's checksum covers its chunk up to the block's end, so one comparison verifies any run of blocks.

The file `checksums` in a web server's data directory is a sparse hash table with an entry for each chunk. The
page's digest selects the slot of its first chunk, and the other chunks follow. An entry is only computed from
bytes that matched their BLAKE3 digest, so it is true for all pages with that digest, and is never stale.

The table is a cache, which needs no lock, sync or deletion. Each entry has a checksum that covers its key, so
a torn, damaged or overwritten entry is merely missing. The next reader then computes it again.
"""

import os
import shutil
from array import array
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final
from zlib import crc32

from dws.protocol.limits import CHUNK_BYTES, KIB
from dws.runtime.files.store_directory import DISK_RESERVE_BYTES
from dws.stores.disk.page_cache import open_without_read_ahead

BLOCK_BYTES: Final = 64 * KIB
CRC_BYTES: Final = 4
#: The size of the checksums of one chunk.
_VALUE_BYTES: Final = CHUNK_BYTES // BLOCK_BYTES * CRC_BYTES
_ENTRY_BYTES: Final = _VALUE_BYTES + CRC_BYTES
#: The table has at least this many slots for each chunk that fits on the disk, so that few entries collide.
_SLOTS_PER_CHUNK: Final = 4
#: Some network file systems report an unlimited size.
_SLOT_BITS_MAX: Final = 26
_LOADED_CHUNKS: Final = 64


class BlockChecksums:
    """The checksums of the blocks of some content, which starts a chunk and arrives in pieces of any size."""

    def __init__(self, size: int = 0, values: bytes = b"") -> None:
        self.size = size
        self.values = array("I", values)

    def add(self, data: bytes | memoryview) -> None:
        from awscrt.checksums import crc32c  # A process that handles no large page does not load it.

        rest = memoryview(data).cast("B")
        while rest:
            if not (used := self.size % BLOCK_BYTES):
                self.values.append(self.values[-1] if self.size % CHUNK_BYTES else 0)
            piece, rest = rest[: BLOCK_BYTES - used], rest[BLOCK_BYTES - used :]
            self.values[-1] = crc32c(piece, self.values[-1])
            self.size += len(piece)


def load_checksums(data: Path, digest: bytes, first_chunk: int) -> bytes:
    """Return the checksums of the next chunks of a page, up to one that the table lacks or cannot read."""
    table = checksums = b""
    with suppress(OSError), _open_table(data, os.O_RDONLY, digest, first_chunk) as (descriptor, offset):
        table = os.pread(descriptor, _LOADED_CHUNKS * _ENTRY_BYTES, offset)
    for chunk, start in enumerate(range(0, len(table), _ENTRY_BYTES), first_chunk):
        if not table.startswith(_entry(digest, chunk, value := table[start : start + _VALUE_BYTES]), start):
            break
        checksums += value
    return checksums


def save_checksums(data: Path, digest: bytes, first_chunk: int, checksums: bytes) -> None:
    """Store the checksums of whole, verified chunks of a page, unless the disk is full or refuses them."""
    starts = enumerate(range(0, len(checksums), _VALUE_BYTES), first_chunk)
    entries = b"".join(_entry(digest, chunk, checksums[it : it + _VALUE_BYTES]) for chunk, it in starts)
    flags = os.O_RDWR | os.O_CREAT
    with suppress(OSError), _open_table(data, flags, digest, first_chunk) as (descriptor, offset):
        # The write would otherwise wait for these blocks while it holds the file's lock.
        is_new = os.pread(descriptor, len(entries), offset) != entries
        if is_new and shutil.disk_usage(data).free > DISK_RESERVE_BYTES + len(entries):
            os.pwrite(descriptor, entries, offset)


def _entry(digest: bytes, chunk: int, checksums: bytes) -> bytes:
    value = checksums.ljust(_VALUE_BYTES, b"\0")
    return value + crc32(digest + chunk.to_bytes(4) + value).to_bytes(CRC_BYTES)


@contextmanager
def _open_table(data: Path, flags: int, digest: bytes, chunk: int) -> Iterator[tuple[int, int]]:
    """Provide a descriptor of the table, and the offset of a chunk's entry."""
    # A power of two, because the size that ZFS and btrfs report varies a little all the time.
    bits = min(_SLOT_BITS_MAX, (shutil.disk_usage(data).total // CHUNK_BYTES * _SLOTS_PER_CHUNK).bit_length())
    descriptor = open_without_read_ahead(data / "checksums", flags)
    try:
        yield descriptor, (int.from_bytes(digest[:4]) % (1 << bits) + chunk) * _ENTRY_BYTES
    finally:
        os.close(descriptor)
