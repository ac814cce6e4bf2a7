"""Read-only access to a web server's stored pages and their metadata, from any thread or process.

Each read or request uses its own LMDB transaction, which costs about a microsecond. A long-lived transaction
would prevent the space of deleted data from being reused. Reads never wait for the writer. The writing
process sees a commit as soon as it is durable; other processes see it once the index is next saved to LMDB.
"""

import errno
import logging
import os
import threading
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, Final

import lmdb
from blake3 import blake3

from dws.errors import OverBound, Refused
from dws.protocol.limits import CHUNK_BYTES, GET_MAX_BYTES, INLINE_MAX_BYTES, KIB
from dws.protocol.messages import Change, Dropped, Record, decode_change, decode_record
from dws.runtime.files.checked_files import evict_from_cache
from dws.runtime.files.store_directory import (
    SEGMENTS_NAME,
    STORE_NAME,
    free_dead_readers,
    installation_lock,
    open_read_only,
)
from dws.runtime.log_format import LimitedLog
from dws.stores.interface import GOOD, NOT_THERE, UNREADABLE, WRONG, Part
from dws.stores.pages.disk_reads import DirectReadCheck, DiskProbe, DiskReads
from dws.stores.pages.page_files import FileSlice, PageFiles, has_size
from dws.stores.pages.page_index import OWN_MARK, IndexView, Layer
from dws.stores.pages.page_tables import (
    IndexDamaged,
    PageRows,
    PageTables,
    change_key,
    check_key,
    decoded,
    find_tables,
    has_digest,
    inline_key,
    read_rows,
    record_key,
)
from dws.stores.pages.segments import SegmentReader, unpack_extent

_log = logging.getLogger("dws.store")

#: The size limit for the result of `changes`, which the event loop may have to read from disk.
CHANGES_MAX_BYTES: Final = 512 * KIB
DAMAGED_MAX: Final = 1000
#: Sorts after every key.
_LAST: Final = b"\xff" * 32
#: Errors that mean this process is out of resources. They do not indicate that a page is damaged.
RESOURCE_ERRORS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM})
#: The minimum interval between log messages about these errors, because every read may fail at once.
_RESOURCE_LOG_S: Final = 10.0

_DIGEST_BYTES: Final = 32


def _chunk_range(record: Record, chunk: int) -> tuple[int, int]:
    return chunk * CHUNK_BYTES, min(record.size, (chunk + 1) * CHUNK_BYTES)


def _part_of(extent: bytes, start: int, length: int) -> tuple[int, int, int]:
    """Return the (segment, offset, size) of up to `length` bytes of a small page, from its byte `start`."""
    segment, offset, size = unpack_extent(extent)
    start = min(start, size)
    return segment, offset + start, min(length, size - start)


class PageChecks:
    """Verifies pages on disk against their digests. If a page is suspected to be corrupt, its copy in the OS
    cache is verified too. Both methods raise OSError if the data cannot be read."""

    def __init__(self, files: PageFiles, segments: SegmentReader, disk: DiskReads) -> None:
        self._files = files
        self._segments = segments
        self._disk = disk

    def small(self, record: Record, extent: bytes, part: Part) -> bool:
        """Return True if a small page, which is stored in a shared segment file, matches its digest."""
        segment, offset, size = unpack_extent(extent)
        path = self._segments.path(segment)
        # Tiny pages share disk blocks. Only a read of its own can show that a page is corrupt.
        shared = None if part.doubted else self._disk.already_read(path, offset, size)
        if shared is not None and has_digest(shared, record):
            return True
        data = self._disk.read(path, offset, size)
        if not has_digest(data, record):
            return False
        if part.doubted and self._segments.read(segment, offset, size) != data:
            self._segments.forget(segment)
            return self._segments.read(segment, offset, size) == data
        return True

    def large(self, key: bytes, record: Record, digests: bytes, part: Part) -> bool:
        """Return True if the given chunks of a page file are intact. `digests` is empty for a single chunk.
        """
        if digests and blake3(digests).digest() != record.list_digest:
            return False
        expected = digests or record.digest
        last = min(part.chunk + part.chunks, -(-record.size // CHUNK_BYTES))
        start, end = part.chunk * CHUNK_BYTES, min(record.size, last * CHUNK_BYTES)
        return has_size(self._files.path(key), record.size, start, end) and all(
            self._digest_on_disk(key, _chunk_range(record, chunk), part.doubted)
            == expected[_DIGEST_BYTES * chunk :][:_DIGEST_BYTES]
            for chunk in range(part.chunk, last)
        )

    def _digest_on_disk(self, key: bytes, byte_range: tuple[int, int], doubted: bool) -> bytes:
        """Return the digest of a range of a page, or b"" if it is doubted and the OS cache stays wrong."""
        digest = blake3()
        for piece in self._files.slices(key, *byte_range):
            data = self._disk.read(piece.path, piece.start, piece.size)
            digest.update(data)
            if doubted and self._files.read_slice(key, piece) != data:
                evict_from_cache(piece.path)
                if self._files.read_slice(key, piece) != data:
                    return b""
        return digest.digest()


class PageReader:
    """A reader of stored pages, by (name, version).

    `damaged` lists up to DAMAGED_MAX pages that are in the index but whose content a read found missing,
    truncated or unreadable. Reads of such pages return None.
    """

    def __init__(
        self, environment: lmdb.Environment, tables: PageTables, files: PageFiles, segments: SegmentReader
    ) -> None:
        self.damaged: list[Dropped] = []
        self.is_index_doubted = False
        """True if a read found a page missing from the index, or its rows inconsistent. A concurrent deletion
        looks the same, so only a consistency check can tell. Whoever starts that check resets this."""
        self._pending = IndexView(environment, tables)
        self._files = files
        self._segments = segments
        self._direct_check = DirectReadCheck()
        self._probe = DiskProbe(Path(environment.path()), self._direct_check)
        self._resource_log = LimitedLog(_log, _RESOURCE_LOG_S)

    def close(self) -> None:
        self._probe.close()
        self._files.close()
        self._segments.close()
        self._environment.close()

    def _view(self) -> IndexView:
        """Return the index. Call this before each transaction, or a checkpoint could hide updates from it."""
        return self._pending

    @property
    def _environment(self) -> lmdb.Environment:
        return self._pending.environment

    # -- pages -----------------------------------------------------------------------

    def get(self, name: str, version: int) -> bytes | None:
        """Return a whole page, or None if it is not stored here. Raises OverBound above GET_MAX_BYTES."""
        return next(self.get_each([(name, version)]))

    def get_each(self, pages: Iterable[tuple[str, int]]) -> Iterator[bytes | None]:
        """Lazily yield each page's content, or None if it is not stored. All reads share one transaction,
        because starting a transaction costs as much as reading a page."""
        pending = self._view()
        extents, table, read = pending.places, pending.tables.places, self._read_extent
        with pending.environment.begin() as txn:
            for name, version in pages:
                key = record_key(name, version)
                small = inline_key(key)
                if OWN_MARK in name and (data := self._second_copy(key, pending, txn)) is not None:
                    yield data
                    continue
                extent = extents[small] if small in extents else txn.get(small, db=table)
                if extent is not None:
                    yield read(key, extent)
                    continue
                data = self._get("inline", small, pending, txn)
                yield self._get_file(name, key, pending, txn) if data is None else data

    def _get(
        self, table: str, key: bytes, pending: IndexView, txn: "lmdb.Transaction[bytes]"
    ) -> bytes | None:
        layer: Layer = getattr(pending, table)
        if key in layer:
            return layer[key]
        found: bytes | None = txn.get(key, db=getattr(pending.tables, table))
        return found

    def _rows(self, key: bytes, pending: IndexView, txn: "lmdb.Transaction[bytes]") -> PageRows | None:
        try:
            return read_rows(lambda table, row: self._get(table, row, pending, txn), key)
        except IndexDamaged:
            self.is_index_doubted = True
            return None

    def _second_copy(self, key: bytes, pending: IndexView, txn: "lmdb.Transaction[bytes]") -> bytes | None:
        data = self._get("inline", inline_key(key), pending, txn)
        if data is None or (rows := self._rows(key, pending, txn)) is None:
            return None
        return data if has_digest(data, rows.record) else None

    def _get_file(
        self, name: str, key: bytes, pending: IndexView, txn: "lmdb.Transaction[bytes]"
    ) -> bytes | None:
        if (rows := self._rows(key, pending, txn)) is None:
            self.is_index_doubted = True
            return None
        record = rows.record
        if record.size <= INLINE_MAX_BYTES:
            return None  # a small page that is being stored or deleted right now
        if record.size > GET_MAX_BYTES:
            raise OverBound(f"{name!r}: {record.size:,} bytes exceeds the read limit of {GET_MAX_BYTES:,}")
        return self._read_file(key, record, 0, record.size)

    def read(self, name: str, version: int, offset: int, length: int) -> bytes | None:
        """Return up to `length` bytes of a page from `offset`, or None if the page is not stored here."""
        found = self.look(name, version, offset, length)
        if found is None:
            self.is_index_doubted = True
            return None
        record, data = found
        if record.size > INLINE_MAX_BYTES:
            return self._read_file(record_key(name, version), record, offset, length)
        return data

    def read_cached(self, name: str, version: int, offset: int, length: int) -> bytes | None:
        """Read like `read`, but return None instead of waiting for content, or of reporting a problem."""
        key, pending = record_key(name, version), self._view()
        small = inline_key(key)
        with pending.environment.begin() as txn:
            # A second copy in the index takes precedence, and may be cold.
            copies = pending.tables.inline
            if OWN_MARK in name and (small in pending.inline or txn.cursor(copies).set_key(small)):
                return None
            extent = self._get("places", small, pending, txn)
            rows = self._rows(key, pending, txn) if extent is None else None
        with suppress(OSError):
            if extent is not None:
                return self._segments.read_cached(*_part_of(extent, offset, length))
            if rows is not None:
                return self._files.read_cached(key, offset, max(0, min(length, rows.record.size - offset)))
        return None

    def extent(self, name: str, version: int) -> bytes | None:
        """Return the packed (segment, offset, size) of a small page, or None if it is in no segment."""
        return self._extent(record_key(name, version))

    def record(self, name: str, version: int) -> Record | None:
        return self._record(record_key(name, version))

    def digest_list(self, name: str, version: int) -> bytes | None:
        """Return the page's concatenated chunk digests (b"" for one chunk), or None if it is not stored."""
        key, pending = record_key(name, version), self._view()
        with pending.environment.begin() as txn:
            rows = self._rows(key, pending, txn)
        return None if rows is None else rows.digests

    def look(
        self, name: str, version: int, offset: int = 0, length: int = INLINE_MAX_BYTES
    ) -> tuple[Record, bytes | None] | None:
        """Return a page's metadata and, if the page is small, a range of its content. None if not stored."""
        key, pending = record_key(name, version), self._view()
        with pending.environment.begin() as txn:
            if (rows := self._rows(key, pending, txn)) is None:
                return None
            if rows.record.size > INLINE_MAX_BYTES:
                return rows.record, None
            if not rows.place:
                data = self._get("inline", inline_key(key), pending, txn)
            else:
                data = self._second_copy(key, pending, txn) if OWN_MARK in name else None
        if data is not None:
            return rows.record, data[offset : offset + length]
        return rows.record, self._read_extent(key, rows.place, offset, length) if rows.place else None

    def path_of(self, record: Record) -> Path:
        """Return the path of a large page's file, or of its directory of fragments."""
        return self._files.path(record_key(record.name, record.version))

    def check_readers(self) -> None:
        """Free the LMDB reader slots of killed processes, which would keep freed space from being reused."""
        if free_dead_readers(self._environment):
            self.is_index_doubted = True  # a damaged index may have crashed the process

    # -- manifests and the change log ---------------------------------------------------

    def manifest(self, bucket: int, after: bytes, limit: int) -> tuple[list[Record], bytes]:
        """List page metadata from one of the store's 256 hash buckets, and the next cursor (b"" if done)."""
        records: list[Record] = []
        start = last = bytes((bucket,)) + after
        pending = self._view()
        with pending.environment.begin() as txn:
            for key, raw in self._walk("records", start, bytes((bucket,)) + _LAST, pending, txn):
                if key == start:
                    continue
                if len(records) == limit:
                    return records, last[1:]
                last = key
                records.append(check_key(key, decoded(decode_record, raw)))
        return records, b""

    def changes(self, since: int, limit: int) -> list[Change] | None:
        """Return up to `limit` entries of the log of added and deleted pages, after entry `since`. Return
        None if they were trimmed or `since` is in the future. Only a lone entry may exceed CHANGES_MAX_BYTES.
        """
        found: list[Change] = []
        size = 0
        pending = self._view()
        with pending.environment.begin() as txn:
            cursor = txn.cursor(db=pending.tables.changes)
            written = cursor.key() if cursor.last() else b""
            if since == int.from_bytes(max([written, *list(pending.changes)])):
                return found
            for key, encoded in self._walk("changes", change_key(since + 1), _LAST, pending, txn):
                size += len(encoded)
                if key != change_key(since + 1 + len(found)) or len(found) == limit:
                    break
                if found and size > CHANGES_MAX_BYTES:
                    break
                found.append(decoded(decode_change, encoded))
        return found or None

    def _items(self, table: str, prefix: bytes = b"", step: int = 1000) -> Iterator[tuple[bytes, bytes]]:
        """Yield the items of a table whose keys have this prefix, without keeping a transaction open."""
        first = prefix or b"\0"
        while True:
            pending = self._view()
            with pending.environment.begin() as txn:
                items = list(islice(self._walk(table, first, prefix + _LAST, pending, txn), step))
            if not items:
                return
            if items[-1][0] < first:
                raise IndexDamaged("the keys are out of order")
            yield from items
            first = items[-1][0] + b"\0"

    def _walk(
        self, table: str, first: bytes, last: bytes, pending: IndexView, txn: "lmdb.Transaction[bytes]"
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield an index table's items from key `first` to `last`, including updates not yet in LMDB."""
        layer: Layer = getattr(pending, table)
        # `list` takes an atomic snapshot while the writer may be adding items.
        ahead = deque(sorted(item for item in list(layer.items()) if first <= item[0] <= last))
        cursor: Any = txn.cursor(db=getattr(pending.tables, table))
        more = cursor.set_range(first) and cursor.key() <= last
        while more or ahead:
            if ahead and not (more and cursor.key() < ahead[0][0]):
                key, value = ahead.popleft()
                if more and cursor.key() == key:
                    more = cursor.next() and cursor.key() <= last
                if value is not None:
                    yield key, value
            else:
                yield cursor.item()
                more = cursor.next() and cursor.key() <= last

    def place(self) -> bytes:
        """Return the saved position of the background corruption scan."""
        pending = self._view()
        with pending.environment.begin() as txn:
            return txn.get(b"place", db=pending.tables.meta) or b""

    # -- preparing reads: other threads keep running while these wait for the disk ------------

    def preload_manifest(self, bucket: int, after: bytes, limit: int) -> None:
        """Load the part of the index that `manifest` will read into the page cache."""
        pending = self._view()
        with pending.environment.begin() as txn:
            cursor = txn.cursor(db=pending.tables.records)
            if cursor.set_range(bytes((bucket,)) + after):
                for key, _ in islice(cursor, limit):
                    if key[0] != bucket:
                        return

    def slices(self, name: str, version: int, start: int, end: int) -> list[FileSlice]:
        """Return the file slices that hold a byte range of a page, or nothing if they cannot be found."""
        key = record_key(name, version)
        if (extent := self._extent(key)) is not None:
            segment, offset, size = _part_of(extent, start, end - start)
            return [FileSlice(self._segments.path(segment), offset, offset + size)]
        if (record := self._record(key)) is None or record.size <= INLINE_MAX_BYTES:
            return []
        try:
            return list(self._files.slices(key, min(start, record.size), min(end, record.size)))
        except OSError:
            return []  # the read that follows reports the damage

    # -- verification: too slow for the serving thread -----------------------------------------

    def check(self, parts: Sequence[Part]) -> list[int]:
        """Verify ranges of pages against their digests, and return a result code such as GOOD for each."""
        found = [NOT_THERE] * len(parts)
        with DiskReads(self._direct_check) as disk:
            checks = PageChecks(self._files, self._segments, disk)
            # Read in disk order.
            extents = [self._extent(record_key(part.name, part.version)) or b"" for part in parts]
            for index in sorted(range(len(parts)), key=extents.__getitem__):
                found[index] = self._check_part(parts[index], checks)
        return found

    def _check_part(self, part: Part, checks: PageChecks) -> int:
        key, pending = record_key(part.name, part.version), self._view()
        with pending.environment.begin() as txn:
            rows = self._rows(key, pending, txn)
            data = self._get("inline", inline_key(key), pending, txn)
        if rows is None:
            return NOT_THERE
        record, extent = rows.record, rows.place or None
        try:
            if record.size > INLINE_MAX_BYTES:
                is_intact = checks.large(key, record, rows.digests, part)
            elif extent is not None and record.size:  # an empty page is intact even without its segment
                is_intact = checks.small(record, extent, part)
            else:
                is_intact = has_digest(data or b"", record)
        except FileNotFoundError:
            if extent is not None and self._extent(key) not in (None, extent):
                return self._check_part(part, checks)  # compaction moved the page
            is_intact = False
        except OSError as error:
            # A lack of resources must not be reported as lost data.
            return NOT_THERE if error.errno in RESOURCE_ERRORS else UNREADABLE
        if is_intact:
            return GOOD
        # A concurrent delete of the page also removes its file, which is not damage.
        return WRONG if self._record(key) == record else NOT_THERE

    def read_back(self) -> None:
        """Test the disk with a small uncached read of the index file. Raises OSError."""
        self._probe.read()

    def take_damaged(self) -> list[Dropped]:
        """Return and clear the list of damaged pages that reads have found."""
        if not self.damaged:
            return []
        damaged, self.damaged = self.damaged, []
        return damaged

    def note_damage(self, record: Record) -> None:
        """Add a page to the `damaged` list, unless it is listed already or the list is full."""
        found = Dropped(record.name, record.version)
        if found not in self.damaged and len(self.damaged) < DAMAGED_MAX:
            self.damaged.append(found)

    def _record(self, key: bytes) -> Record | None:
        pending = self._view()
        with pending.environment.begin() as txn:
            rows = self._rows(key, pending, txn)
        return None if rows is None else rows.record

    def _extent(self, key: bytes) -> bytes | None:
        """Return the packed (segment file, offset, size) of a small page, or None if there is none."""
        pending = self._view()
        with pending.environment.begin() as txn:
            return self._get("places", inline_key(key), pending, txn)

    def _read_extent(
        self, key: bytes, extent: bytes, start: int = 0, length: int = INLINE_MAX_BYTES
    ) -> bytes | None:
        """Return a range of a small page, or None if the page was deleted meanwhile or is unreadable."""
        data = b""
        segment, offset, size = _part_of(extent, start, length)
        try:
            data = self._segments.read(segment, offset, size)
        except OSError as error:
            if error.errno in RESOURCE_ERRORS:
                self._log_resource_error(error)
                return None
        if len(data) == size:
            return data
        # The segment may have been deleted meanwhile, if the page was moved or dropped.
        now = self._extent(key)
        if now is None:
            return None
        if now != extent:
            return self._read_extent(key, now, start, length)
        if record := self._record(key):
            self.note_damage(record)
        return None

    def _read_file(self, key: bytes, record: Record, offset: int, length: int) -> bytes | None:
        expected_bytes = max(0, min(length, record.size - offset))
        try:
            data = self._files.read(key, offset, expected_bytes)
        except OSError as error:
            if error.errno in RESOURCE_ERRORS:
                # Report the page as absent. The client tries another replica and may return later.
                self._log_resource_error(error)
                return None
            data = None
        if data is None or len(data) < expected_bytes:
            # The page was either deleted after its record was read, or it is damaged.
            if self._record(key) is not None:
                self.note_damage(record)
            return None
        return data

    def _log_resource_error(self, error: OSError) -> None:
        self._resource_log.error("cannot read page files: out of file descriptors or memory: %s", error)


class SharedPageReader(PageReader):
    """A read-only view of a page store that another process has open. It does not lock the directory."""

    def __init__(self, path: Path) -> None:
        """Open the store at `path`. Raises Refused if there is no page store."""
        self._file = str(path / STORE_NAME)
        self._reopening = threading.Lock()
        try:
            environment, self._inode = self._open(waits=True)
        except (FileNotFoundError, lmdb.Error) as error:
            raise Refused(f"{path} is not a web server's data directory: {error}") from error
        try:
            files, segments = PageFiles(path / "pages", make=False), SegmentReader(path / SEGMENTS_NAME)
            super().__init__(environment, find_tables(environment), files, segments)
        except BaseException:
            environment.close()
            raise

    def close_deleted(self) -> None:
        """Release the disk space of files that the web server has deleted. Call this regularly."""
        self._segments.close_deleted()
        self._view()

    def _view(self) -> IndexView:
        """Return the index, after moving to the new file if the web server has replaced it."""
        # Until a new file can be opened, the web server has not written to it, so the old one is current.
        try:
            if os.stat(self._file).st_ino != self._inode:
                self._reopen()
        except (BlockingIOError, FileNotFoundError):
            pass
        return self._pending

    def _reopen(self) -> None:
        with self._reopening:
            if os.stat(self._file).st_ino != self._inode:
                environment, inode = self._open(waits=False)
                self._pending, self._inode = IndexView(environment, find_tables(environment)), inode

    def _open(self, *, waits: bool) -> tuple[lmdb.Environment, int]:
        file = Path(self._file)
        with installation_lock(file.parent, is_reader=True, waits=waits):
            return open_read_only(file, is_in_use=True), file.stat().st_ino
