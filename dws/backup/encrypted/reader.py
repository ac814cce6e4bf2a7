"""Reads encrypted backups: their manifests with either key, and their content with the recovery key.

Only the blocks that hold the wanted content are downloaded.
"""

import sqlite3
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence, Set
from concurrent.futures import Executor
from contextlib import closing, contextmanager, suppress
from functools import lru_cache, partial

import msgspec
import zstandard
from blake3 import blake3
from msgspec import Raw

from dws.backup.base.buffers import CHUNK_MAX_BYTES, own_buffers
from dws.backup.base.interface import BackupReader, Backups
from dws.backup.base.manifest import BackupEntry, BackupFooter, Dispute
from dws.backup.encrypted.keys import RecoveryKey, WriteKey
from dws.backup.encrypted.layout import (
    BASELINE,
    DISPUTE,
    INVENTORY,
    SHARED_BLOCK_BYTES,
    SNAPSHOTS,
    Block,
    Chunk,
    Line,
    Run,
    Snapshot,
    is_object,
)
from dws.backup.encrypted.lists import count_unshared
from dws.backup.encrypted.metadata import MetadataStore
from dws.backup.encrypted.parallel import THREADS, request_pool, run_ahead
from dws.backup.encrypted.scratch import Rows, Table, scratch_database
from dws.backup.stores.interface import Store
from dws.errors import ConfigError, IntegrityError
from dws.primitives.grouping import grouped
from dws.protocol.names import RESERVED_PREFIX
from dws.tenancy.history import folder_of
from dws.tenancy.records import ROOT


class EncryptedBackups(Backups):
    """The backups in a store. With `folders`, only the entries in these top-level folders are read."""

    def __init__(
        self, metadata: MetadataStore, database: sqlite3.Connection, pool: Executor,
        folders: Set[str] | None = None,
    ) -> None:  # fmt: skip
        super().__init__(metadata.store.location)
        self._metadata = metadata
        self._store = metadata.store
        self._pool = pool
        self._folders = folders
        self._sizes = self._list()
        """The size of each object in the store."""
        self._contents = Table(database, "contents", list[Chunk])
        """The location of content, by digest."""
        self._rows = Rows(database, "lines", Line)
        self._first_rows: dict[str, int] = {}
        """The row at which each downloaded list starts."""
        self._snapshot = lru_cache(2)(lambda backup: metadata.get(SNAPSHOTS + backup, Snapshot))

    def _list(self) -> dict[str, int]:
        return {each.name: each.size_bytes for each in self._store.list() if is_object(each.name)}

    def _names(self, folder: str) -> list[str]:
        return sorted(name for name in self._sizes if name.startswith(folder))

    def backups(self) -> list[str]:
        return [name.removeprefix(SNAPSHOTS) for name in self._names(SNAPSHOTS)]

    def end(self, backup: str) -> BackupFooter:
        return self._snapshot(backup).end

    def cluster(self, backup: str) -> str:
        return self._snapshot(backup).cluster

    def baseline(self) -> str:
        return self._metadata.get(BASELINE, str) if BASELINE in self._sizes else ""

    def has(self, digest: str) -> bool:
        return digest in self._contents

    def dispute(self) -> Dispute | None:
        return self._metadata.get(DISPUTE, Dispute) if DISPUTE in self._sizes else None

    def missing(self) -> list[str]:
        expected = self._metadata.get(INVENTORY, set[str]) if INVENTORY in self._sizes else set()
        # A running backup may have added a snapshot since the first listing.
        return sorted(expected - set(self.backups()) - self._list_backups())

    def _list_backups(self) -> set[str]:
        return {it.name.removeprefix(SNAPSHOTS) for it in self._store.list(SNAPSHOTS) if is_object(it.name)}

    def versions(self, backup: str) -> Iterator[BackupEntry]:
        return (line.entry for line in self._lines(backup))

    def unreadable(self, backup: str) -> Iterator[BackupEntry]:
        if self.end(backup).unreadable:
            yield from (line.entry for line in self._lines(backup) if line.chunks is None)

    def dropped_max(self, old: str, new: str) -> int:
        for backup in (new, old):
            next(self._lines(backup), None)  # this raises an error if any list is damaged
        return count_unshared(self._snapshot(old).runs, self._snapshot(new).runs)

    def _lines(self, backup: str) -> Iterator[Line]:
        snapshot, folders = self._snapshot(backup), self._folders
        wanted = {
            name for name, info in snapshot.lists.items() if folders is None or folders & set(info.folders)
        }
        for _, error in self._download_lists(wanted):
            raise error
        for run in snapshot.runs:
            if run.list_name in wanted:
                lines = self._read_run(run)
                yield from (it for it in lines if folders is None or folder_of(it.entry.name) in folders)
                self.on_read(run.count)

    def _read_run(self, run: Run) -> Iterator[Line]:
        return self._rows.read(self._first_rows[run.list_name] + run.first, run.count)

    def _download_lists(self, names: Iterable[str]) -> Iterator[tuple[str, IntegrityError]]:
        """Download the lists that are not downloaded yet, and yield those that are missing or damaged."""
        new = [name for name in names if name not in self._first_rows]
        for name, download in run_ahead(self._pool, partial(self._metadata.get, kind=list[Raw]), new, 3):
            try:
                lines = download.result()
            except IntegrityError as error:
                yield name, error
                continue
            self._first_rows[name] = self._rows.count
            self._rows.extend_encoded(lines)


class EncryptedReader(EncryptedBackups, BackupReader):
    """Encrypted backups, opened with the recovery key. It never writes to the store."""

    def __init__(
        self, store: Store, key: RecoveryKey, database: sqlite3.Connection, pool: Executor,
        folders: Set[str] | None = None,
    ) -> None:  # fmt: skip
        super().__init__(MetadataStore(store, key.write_key()), database, pool, folders)
        self._key = key
        buffers = own_buffers()
        self._chunks_ahead = buffers.transfers
        # Neighbouring pages may have been saved on many different days, each in a block of that day.
        cached_blocks = buffers.blocks_bytes // SHARED_BLOCK_BYTES
        self._shared_block = lru_cache(cached_blocks)(lambda it: pool.submit(self._read_block, it))
        if not self.backups():
            raise ConfigError(
                f"{self.location} has no backup; check the path. To read backups that were deleted from a"
                " bucket with Object Lock, give --as-of a time (UTC) between a backup and its deletion"
            )
        self._metadata.check_key(self._names(SNAPSHOTS), "use the key that `dws backup-key` printed for them")

    def select(self, backup: str) -> None:
        self._contents.clear()
        for line in self._lines(backup):
            if line.chunks is not None:
                self._contents[line.entry.digest] = line.chunks

    def key_file(self, backup: str) -> str:
        encrypted = self._snapshot(backup).key_file
        return self._key.decrypt(encrypted).decode() if encrypted else ""

    def roster(self, backup: str) -> bytes:
        encrypted = self._snapshot(backup).roster
        return encrypted and self._key.decrypt(encrypted)

    def copy_id(self, digest: str) -> bytes:
        return blake3(msgspec.json.encode((digest, self._contents.get(digest)))).digest()

    def lacking(self, digests: Iterable[str]) -> set[str]:
        return self._contents.missing(digests)

    def read_many(self, digests: Iterable[str]) -> dict[str, bytes]:
        wanted: defaultdict[Block, list[Chunk]] = defaultdict(list)
        for chunks in self._contents.values_of(digests):
            if len(chunks) == 1:
                wanted[chunks[0].block] += chunks
        contents: dict[str, bytes] = {}

        def read_range(blocks: list[Block]) -> None:
            with suppress(IntegrityError):  # `read` reports the damage for each page.
                for block, data in zip(blocks, self._read_blocks(blocks), strict=True):
                    contents.update((it.digest, self._cut(it, data)) for it in wanted[block])

        # The other pages of a shared block may be wanted next, so such a block goes through the cache.
        shared = {it for it in wanted if sum(chunk.size_bytes for chunk in wanted[it]) < SHARED_BLOCK_BYTES}
        ranges = self._pool.map(read_range, _adjacent(wanted.keys() - shared))
        for some in grouped(shared, 2 * THREADS):
            for block, download in [(it, self._shared_block(it)) for it in some]:
                with suppress(IntegrityError):
                    contents.update((it.digest, self._cut(it, download.result())) for it in wanted[block])
        list(ranges)
        return contents

    def read(self, digest: str) -> bytes:
        return b"".join(self._parts(self._chunks(digest)))

    def check(self, digest: str) -> None:
        hasher = blake3()
        for part in self._parts(self._chunks(digest)):
            hasher.update(part)
        if hasher.hexdigest() != digest:
            raise IntegrityError("its chunks do not add up to the content that the cluster had")

    def large_source(self, digest: str) -> bytes | Iterator[bytes]:
        return self._parts(chunks) if len(chunks := self._chunks(digest)) > 1 else self.read(digest)

    def _chunks(self, digest: str) -> list[Chunk]:
        if (chunks := self._contents.get(digest)) is None:
            raise IntegrityError("its content is missing, because the cluster could not read it")
        return chunks

    def _parts(self, chunks: list[Chunk]) -> Iterator[bytes]:
        if len(chunks) == 1 and chunks[0].size_bytes < SHARED_BLOCK_BYTES:
            yield self._cut(chunks[0], self._shared_block(chunks[0].block).result())
            return
        for chunk, block in run_ahead(
            self._pool, lambda it: self._read_block(it.block), chunks, self._chunks_ahead
        ):
            yield self._cut(chunk, block.result())

    def _cut(self, chunk: Chunk, block: bytes) -> bytes:
        data = block[chunk.start : chunk.start + chunk.size_bytes]
        # age does not prove who has encrypted a block. The digest in the authenticated manifest does.
        if blake3(data).hexdigest() != chunk.digest:
            raise IntegrityError(f"{self.location}/{chunk.block.pack} is damaged: it holds other content")
        return data

    def _read_block(self, block: Block) -> bytes:
        return self._decoded(block, self._store.get(block.pack, block.offset, block.length))

    def _read_blocks(self, blocks: list[Block]) -> Iterator[bytes]:
        """Download adjacent blocks with one request."""
        first = blocks[0]
        data = self._store.get(first.pack, first.offset, sum(it.length for it in blocks))
        for block in blocks:
            start = block.offset - first.offset
            yield self._decoded(block, data[start : start + block.length])

    def _decoded(self, block: Block, encrypted: bytes) -> bytes:
        try:
            frame = self._key.decrypt(encrypted)
            with zstandard.ZstdDecompressor().stream_reader(frame) as stream:
                # Allocating the largest size for each block would take longer than the decompression.
                size_bytes = zstandard.frame_content_size(frame)
                return stream.read(size_bytes if 0 <= size_bytes < CHUNK_MAX_BYTES else CHUNK_MAX_BYTES)
        except (IntegrityError, zstandard.ZstdError):
            cause = "truncated" if len(encrypted) < block.length else "altered"
            raise IntegrityError(f"{self.location}/{block.pack} is damaged: it is {cause}") from None


def _adjacent(blocks: Iterable[Block]) -> list[list[Block]]:
    """Group blocks into ranges of their packs, each no larger than the largest block."""
    ranges: list[list[Block]] = []
    end = None
    for block in sorted(blocks, key=lambda it: (it.pack, it.offset)):
        follows, end = end == (block.pack, block.offset), (block.pack, block.offset + block.length)
        if not follows or block.offset + block.length - ranges[-1][0].offset > CHUNK_MAX_BYTES:
            ranges.append([])
        ranges[-1].append(block)
    return ranges


@contextmanager
def reading(store: Store, key: RecoveryKey, prefixes: Sequence[str] = ()) -> Iterator[EncryptedReader]:
    with closing(store), scratch_database() as database, request_pool() as pool:
        yield EncryptedReader(store, key, database, pool, _needed_folders(prefixes))


def _needed_folders(prefixes: Sequence[str]) -> set[str] | None:
    """Return the top-level folders whose entries a restore of these prefixes needs, or None for all.

    The configuration and the files in `/` are always among them, because they may protect any page.
    """
    always = {ROOT, folder_of(RESERVED_PREFIX)}
    named = {folder_of(prefix.rstrip("/") + "/") for prefix in prefixes}
    return named | always if named and named.isdisjoint(always) else None


@contextmanager
def inspecting(store: Store, key: WriteKey) -> Iterator[EncryptedBackups]:
    """Open only the manifests, which needs neither the recovery key nor the writer's lock."""
    with closing(store), scratch_database() as database, request_pool() as pool:
        yield EncryptedBackups(MetadataStore(store, key), database, pool)
