"""Gathers new content into packs, so that many small pages take one request to the store."""

from collections.abc import Callable
from concurrent.futures import Executor
from functools import partial
from io import BytesIO
from typing import Final

import zstandard
from blake3 import blake3

from dws.backup.base.buffers import CHUNK_MAX_BYTES, own_buffers
from dws.backup.encrypted.layout import (
    JOURNAL,
    PACKS,
    SHARED_BLOCK_BYTES,
    Block,
    Chunk,
    JournalEntry,
    PackInfo,
    new_name,
)
from dws.backup.encrypted.metadata import MetadataStore
from dws.backup.encrypted.parallel import Uploads
from dws.backup.encrypted.scratch import Table
from patterns.zeromq.process import release_freed_memory

#: Tiny or very compressible pages would otherwise make a pack's journal entry take too much memory.
_PACK_MAX_CONTENTS: Final = 16_384
_BLOCK_MAX_CONTENTS: Final = _PACK_MAX_CONTENTS // 4


class Packer:
    """Encrypts and uploads the content that `contents` lacks, and enters its location there.

    `locate_earlier` returns the location of further content that needs no upload.

    Attributes:
        packs: The packs that have been uploaded. After `flush`, they hold all added content.
        new_bytes: The size of the added content that was not stored before.
    """

    def __init__(
        self, metadata: MetadataStore, contents: Table[list[Chunk]], pool: Executor,
        locate_earlier: Callable[[str], list[Chunk] | None] = lambda digest: None,
    ) -> None:  # fmt: skip
        self.packs: dict[str, PackInfo] = {}
        self.new_bytes = 0
        self._metadata = metadata
        self._contents = contents
        self._locate_earlier = locate_earlier
        self._buffers = own_buffers()
        self._uploads = Uploads(pool, self._buffers.transfers)
        self._compress = zstandard.ZstdCompressor(level=1).compress
        self._small: dict[str, bytes] = {}
        """The content of the next shared block, by digest."""
        self._small_bytes = 0
        self._begin_pack()
        contents[blake3().hexdigest()] = []

    def _begin_pack(self) -> None:
        self._pack = BytesIO()
        self._journal = JournalEntry(new_name(PACKS), PackInfo(0, "", 0), {})

    def has(self, digest: str) -> bool:
        return digest in self._small or self._locate_earlier(digest) is not None or digest in self._contents

    def locate(self, digest: str) -> list[Chunk] | None:
        # Unchanged lines keep the earlier location, and readers expect one location for each digest.
        return self._locate_earlier(digest) or self._contents.get(digest)

    def add_small(self, digest: str, data: bytes) -> None:
        """Add content of less than SHARED_BLOCK_BYTES."""
        if not self.has(digest):
            self._small[digest] = data
            self._small_bytes += len(data)
            if self._small_bytes >= SHARED_BLOCK_BYTES or len(self._small) == _BLOCK_MAX_CONTENTS:
                self._add_shared_block()

    def add_chunk(self, data: bytes) -> list[Chunk]:
        """Add up to CHUNK_MAX_BYTES in a block of their own, and return their location."""
        digest = blake3(data).hexdigest()
        if (chunks := self.locate(digest)) is None:
            chunks = [Chunk(digest, self._add_block(data), 0, len(data))]
            self.record(digest, chunks)
        return chunks

    def record(self, digest: str, chunks: list[Chunk]) -> None:
        self._contents[digest] = self._journal.contents[digest] = chunks

    def flush(self) -> None:
        if self._small:
            self._add_shared_block()
        if self._pack.tell():
            self._end_pack()
        self._uploads.wait()

    def _add_shared_block(self) -> None:
        block, start = self._add_block(b"".join(self._small.values())), 0
        for digest, data in self._small.items():
            self.record(digest, [Chunk(digest, block, start, len(data))])
            start += len(data)
        self._small, self._small_bytes = {}, 0

    def _add_block(self, data: bytes) -> Block:
        if self._pack.tell() >= self._buffers.pack_bytes or len(self._journal.contents) >= _PACK_MAX_CONTENTS:
            self._end_pack()
        encrypted, info = self._metadata.key.encrypt(self._compress(data)), self._journal.info
        block = Block(self._journal.pack, info.size_bytes, len(encrypted))
        self._pack.write(encrypted)
        info.size_bytes += len(encrypted)
        info.content_bytes += len(data)
        self.new_bytes += len(data)
        return block

    def _end_pack(self) -> None:
        upload = partial(self._upload, self._pack.getvalue(), self._journal)
        self._begin_pack()
        self._uploads.start(upload)
        if self._buffers.releases_memory:
            release_freed_memory()

    def _upload(self, data: bytes, journal: JournalEntry) -> None:
        journal.info.digest = blake3(data).hexdigest()
        self._metadata.store.put(journal.pack, data)
        self._metadata.put(JOURNAL + journal.pack.removeprefix(PACKS), journal)
        self.packs[journal.pack] = journal.info


class ContentStream:
    """A writable stream that passes one page's content to a packer, chunk by chunk."""

    def __init__(self, packer: Packer) -> None:
        self._packer = packer
        self._chunks: list[Chunk] = []
        self._parts: list[memoryview] = []
        self._buffered_bytes = 0

    def write(self, data: bytes | memoryview) -> None:
        rest = memoryview(data)
        while rest:
            part = rest[: CHUNK_MAX_BYTES - self._buffered_bytes]
            rest = rest[len(part) :]
            self._parts.append(part)
            self._buffered_bytes += len(part)
            if self._buffered_bytes == CHUNK_MAX_BYTES:
                self._chunks += self._packer.add_chunk(self._take_buffered())

    def finish(self, digest: str) -> None:
        """End the content, which has this digest."""
        last = self._take_buffered()
        if not self._chunks and len(last) < SHARED_BLOCK_BYTES:
            self._packer.add_small(digest, last)
        else:
            self._packer.record(digest, self._chunks + self._packer.add_chunk(last))

    def _take_buffered(self) -> bytes:
        """Join the buffered parts, and free them before compression and encryption make further copies."""
        data = b"".join(self._parts)
        self._parts, self._buffered_bytes = [], 0
        return data
