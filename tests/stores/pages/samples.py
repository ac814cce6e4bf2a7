"""Pages for the tests of the page store, and short words for what is done with them.

A page's bytes follow from its name and version, so that any test can say what it should read.
"""

from collections.abc import Callable
from pathlib import Path

import lmdb
from blake3 import blake3

from dws.protocol import limits, names
from dws.protocol.messages import Dropped, Record
from dws.stores.interface import (
    GOOD,
    Blob,
    DropRecords,
    OpResult,
    PageChecker,
    PageStore,
    PageStoreOp,
    Part,
    StoreBatch,
    WriteStaged,
)
from dws.stores.pages import page_tables
from dws.stores.pages.page_store import LmdbPageStore
from dws.stores.pages.segments import unpack_extent

INLINE, CHUNK = limits.INLINE_MAX_BYTES, limits.CHUNK_BYTES
SIZES = (0, 1, 300, 4096, INLINE, INLINE + 1, CHUNK, CHUNK + 1)
QUOTA = 1 << 30
EPOCH = 7
CLUSTER = b"c" * 16


def content(name: str, version: int, size: int) -> bytes:
    seed = blake3(f"{name} {version}".encode())
    return seed.digest(size) if size else b""


def digests_of(data: bytes) -> bytes:
    if len(data) <= CHUNK:
        return b""
    return b"".join(blake3(data[at : at + CHUNK]).digest() for at in range(0, len(data), CHUNK))


def record_of(name: str, version: int, size: int) -> Record:
    data = content(name, version, size)
    joined = digests_of(data)
    list_digest = blake3(joined).digest() if joined else b""
    return Record(
        name,
        version,
        b"b" * 16,
        size,
        blake3(data).digest(),
        list_digest,
        "text/html",
        1.5,
        limits.RECORD_FORMAT,
    )


def blob(name: str, version: int, size: int, handle: int = 0) -> Blob:
    """A page to store: its bytes, or with a handle the staged file that has them."""
    data = content(name, version, size)
    return Blob(record_of(name, version, size), None if handle else data, handle, digests_of(data))


def staging(handle: int, data: bytes, piece: int = CHUNK) -> list[PageStoreOp]:
    return [WriteStaged(handle, at, data[at : at + piece]) for at in range(0, len(data), piece)]


def storing(store: PageStore, *blobs: Blob, decision: int = 0) -> StoreBatch:
    return StoreBatch(list(blobs), store.identity.incarnation, store.identity.start_epoch, decision)


def dropping(store: PageStore, *pages: tuple[str, int]) -> DropRecords:
    gone = [Dropped(name, version) for name, version in pages]
    return DropRecords(gone, store.identity.incarnation, store.identity.start_epoch)


def put(store: PageStore, name: str, version: int, size: int) -> OpResult:
    """Store one page, staged if it must be."""
    if size <= INLINE:
        return store.commit([storing(store, blob(name, version, size))])[0]
    writes = staging(99, content(name, version, size))
    return store.commit([*writes, storing(store, blob(name, version, size, 99))])[-1]


def codes(results: list[OpResult]) -> list[str]:
    return [result.code for result in results]


def verify(store: PageChecker, name: str, version: int) -> bool:
    """Whether all of the page reads back with its digests."""
    return store.check([Part(name, version, 0, 1 << 16)]) == [GOOD]


def page_file_names(path: Path) -> set[str]:
    return {found.name for found in (path / "pages").glob("*/*")}


def file_name(name: str, version: int) -> str:
    return f"{names.page_key(name).hex()}-{version:016x}"


def page_file(store: LmdbPageStore, name: str, version: int) -> Path:
    return store.path / "pages" / f"{names.bucket_of(version):02x}" / file_name(name, version)


def spoil(store: LmdbPageStore, name: str, at: int = 0) -> None:
    """Change one byte of the page where it lies."""
    file = page_file(store, name, 1)
    if file.exists():
        spoil_byte(file, at)
    else:
        spoil_small(store, name, 1, at)


def spoil_small(store: LmdbPageStore, name: str, version: int, at: int = 0) -> None:
    """Change one byte of a page that lies in a segment."""
    extent = store._extent(page_tables.record_key(name, version))
    assert extent is not None
    segment, offset, _ = unpack_extent(extent)
    spoil_byte(store.path / "segments" / f"{segment:08x}", offset + at)


def spoil_byte(path: Path, at: int) -> None:
    with path.open("r+b") as file:
        file.seek(at)
        byte = file.read(1)
        file.seek(at)
        file.write(bytes([byte[0] ^ 1]))


def change(path: Path, table: str, key: bytes, value: bytes | None) -> None:
    with lmdb.open(str(path / "store.mdb"), subdir=False, map_size=1 << 30, max_dbs=8) as environment:
        handle = environment.open_db(table.encode(), create=False)
        with environment.begin(write=True, db=handle) as txn:
            if value is None:
                assert txn.delete(key)
            else:
                txn.put(key, value)


def brute_sums(records: list[Record]) -> list[int]:
    sums = [0] * limits.MANIFEST_BUCKETS
    for record in records:
        hashed = names.record_hash(names.page_key(record.name), record.version)
        sums[names.bucket_of(record.version)] += hashed
    return [each % (1 << 64) for each in sums]


def manifest_order(record: Record) -> tuple[int, int, bytes]:
    """Where a record lies among all."""
    return names.bucket_of(record.version), record.version, names.page_key(record.name)


def whole_manifest(store: PageStore, limit: int) -> list[Record]:
    found = []
    for bucket in range(limits.MANIFEST_BUCKETS):
        after = b""
        while True:
            records, after = store.manifest(bucket, after, limit)
            assert len(records) <= limit
            assert all(names.bucket_of(record.version) == bucket for record in records)
            found += records
            if not after:
                break
            assert len(after) == 24
    return found


Opener = Callable[..., LmdbPageStore]
