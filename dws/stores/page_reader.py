"""Reading a page store's directory: pages, records, manifests and the log of changes.

What lives here: everything that does not write, from any thread or process that
has the store's LMDB file open. What must not: the lock, the identity, and
anything that is counted, which page_store.py keeps.

Each read, or each request's reads, is a transaction of its own, of about a microsecond: one
that was kept open would keep the space of everything that is dropped meanwhile. It waits for
no writer. In the process that writes it sees a commit as soon as it is durable; another one
sees what was written down (page_index.py).
"""

import errno
import logging
import os
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import lmdb
from blake3 import blake3

from dws.errors import OverBound, Refused
from dws.limits import CHUNK_BYTES, GET_MAX_BYTES, INLINE_MAX_BYTES, MIB
from dws.messages import Change, Dropped, Record, decode_change, decode_record
from dws.stores.disk_reads import DiskProbe, DiskReads, Doubts
from dws.stores.interface import GOOD, NOT_THERE, UNREADABLE, WRONG, Part
from dws.stores.page_files import PageFiles
from dws.stores.page_index import Layer, Newer
from dws.stores.page_tables import Tables, change_key, find_tables, inline_key, record_key
from dws.stores.segments import SegmentReader, unpack_extent
from dws.stores.store_directory import SEGMENTS_NAME, STORE_NAME

_log = logging.getLogger("dws.store")

#: `changes` returns no more than this, so that what it returns fits a message.
CHANGES_MAX_BYTES: Final = 4 * MIB
DAMAGED_MAX: Final = 1000
#: No key is higher.
_LAST: Final = b"\xff" * 32
#: What a process has run out of says nothing of the page that it could not read for it.
_OUR_LACK: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM})
#: It is told so often at the most: every read may fail then.
_TELL_LACK_S: Final = 10.0

_DIGEST_BYTES: Final = 32


def _has_digest(data: bytes | memoryview, record: Record) -> bool:
    """Of a page that is read as a whole."""
    return len(data) == record.size and blake3(data).digest() == record.digest


class PageChecks:
    """Whether the bytes of a page are right: on the disk, and for doubted pages also where readers get them.

    Both methods raise OSError for what cannot be read.
    """

    def __init__(self, files: PageFiles, segments: SegmentReader, disk: DiskReads) -> None:
        self._files = files
        self._segments = segments
        self._disk = disk

    def small(self, record: Record, extent: bytes, part: Part) -> bool:
        """A page that lies in a segment."""
        segment, offset, size = unpack_extent(extent)
        data = self._disk.read(self._segments.path(segment), offset, size)
        if not _has_digest(data, record):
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


class PageReader:
    """Pages by (name, version).

    damaged: pages whose record is here and whose bytes are missing, cut off or unreadable, as far as
    reading came across them; reads of them return None. At most DAMAGED_MAX are noted.
    """

    def __init__(
        self, environment: lmdb.Environment, tables: Tables, files: PageFiles, segments: SegmentReader
    ) -> None:
        self.damaged: list[Dropped] = []
        self._environment = environment
        self._tables = tables
        self._newer = Newer()
        """To be taken before a transaction begins."""
        self._files = files
        self._segments = segments
        self._doubts = Doubts()
        self._probe = DiskProbe(Path(environment.path()), self._doubts)
        self._lack_told_at = -_TELL_LACK_S

    def close(self) -> None:
        self._probe.close()
        self._files.close()
        self._segments.close()
        self._environment.close()

    # -- pages -----------------------------------------------------------------------

    def get(self, name: str, version: int) -> bytes | None:
        """The whole page; None if not held. Raises OverBound for one over GET_MAX_BYTES."""
        return next(self.get_each([(name, version)]))

    def getter(self, name: str, version: int) -> Callable[[], bytes | None]:
        """`get` without the index, for a page that is read again and again. The caller checks the digest:
        once the page has moved, other bytes may come."""
        key = record_key(name, version)
        if (extent := self._extent(key)) is None:
            return partial(self.get, name, version)
        return partial(self._read_extent, key, extent)

    def get_each(self, pages: Iterable[tuple[str, int]]) -> Iterator[bytes | None]:
        """What `get` returns of each page, read when it is asked for. One transaction for all: to begin one
        costs as much as a page."""
        newer = self._newer
        extents, table, read = newer.places, self._tables.places, self._read_extent
        with self._environment.begin() as txn:
            for name, version in pages:
                key = record_key(name, version)
                small = inline_key(key)
                extent = extents[small] if small in extents else txn.get(small, db=table)
                if extent is not None:
                    yield read(key, extent)
                    continue
                data = self._get("inline", small, newer, txn)
                yield self._get_file(name, key, newer, txn) if data is None else data

    def _get(self, table: str, key: bytes, newer: Newer, txn: "lmdb.Transaction[bytes]") -> bytes | None:
        layer: Layer = getattr(newer, table)
        if key in layer:
            return layer[key]
        found: bytes | None = txn.get(key, db=getattr(self._tables, table))
        return found

    def _get_file(self, name: str, key: bytes, newer: Newer, txn: "lmdb.Transaction[bytes]") -> bytes | None:
        """Of a page that has no bytes in the segments, as the same transaction sees it."""
        raw = self._get("records", key, newer, txn)
        if raw is None:
            return None
        record = decode_record(raw)
        if record.size <= INLINE_MAX_BYTES:
            return None  # it is being stored, or dropped, at this moment
        if record.size > GET_MAX_BYTES:
            raise OverBound(f"{name!r}: {record.size:,} bytes, over the bound of {GET_MAX_BYTES:,} at once")
        return self._read_file(key, record, 0, record.size)

    def read(self, name: str, version: int, offset: int, length: int) -> bytes | None:
        """Up to `length` bytes from `offset`, short only at the end of the page; None if not held."""
        found = self.look(name, version)
        if found is None:
            return None
        record, data = found
        if record.size > INLINE_MAX_BYTES:
            return self._read_file(record_key(name, version), record, offset, length)
        return None if data is None else data[offset : offset + length]

    def record(self, name: str, version: int) -> Record | None:
        return self._record(record_key(name, version))

    def digest_list(self, name: str, version: int) -> bytes | None:
        """The 32-byte digests of the page's chunks, joined; empty for one chunk; None if not held."""
        key, newer = record_key(name, version), self._newer
        with self._environment.begin() as txn:
            digests = self._get("lists", key, newer, txn)
            if digests is None and self._get("records", key, newer, txn) is not None:
                return b""
        return digests

    def look(self, name: str, version: int) -> tuple[Record, bytes | None] | None:
        """The record and, of a page up to INLINE_MAX_BYTES, its bytes; None if not held. The bytes are not
        checked."""
        key, newer = record_key(name, version), self._newer
        with self._environment.begin() as txn:
            raw = self._get("records", key, newer, txn)
            extent = self._get("places", inline_key(key), newer, txn)
            data = None if extent is not None else self._get("inline", inline_key(key), newer, txn)
        if raw is None:
            return None
        return decode_record(raw), data if extent is None else self._read_extent(key, extent)

    def page_file(self, record: Record) -> Path:
        """Where the bytes of a larger page lie."""
        return self._files.path(record_key(record.name, record.version))

    def check_chunks(self, record: Record, digests: bytes, chunks: Iterable[int]) -> bool:
        """Whether these chunks of a page file have the digests that `digests`, of the page's list, says.

        Holds one chunk at a time, and no descriptor afterwards: another process may delete the file.
        """
        expected = digests or record.digest
        if digests and blake3(digests).digest() != record.list_digest:
            return False
        try:
            descriptor = os.open(self.page_file(record), os.O_RDONLY)
        except OSError:
            return False
        try:
            for chunk in chunks:
                start = chunk * CHUNK_BYTES
                data = os.pread(descriptor, min(CHUNK_BYTES, record.size - start), start)
                if blake3(data).digest() != expected[chunk * 32 : chunk * 32 + 32]:
                    return False
        except OSError:
            return False
        finally:
            os.close(descriptor)
        return True

    def check_readers(self) -> None:
        """Free the slots of readers that were killed: one in the middle of a read would keep the space of
        everything that is dropped from then on."""
        self._environment.reader_check()

    # -- what is held, and how it came to be --------------------------------------------

    def manifest(self, bucket: int, after: bytes, limit: int) -> tuple[list[Record], bytes]:
        """Records of a bucket after a cursor, and the next cursor, which is empty at the end."""
        records: list[Record] = []
        start = last = bytes((bucket,)) + after
        newer = self._newer
        with self._environment.begin() as txn:
            for key, raw in self._walk("records", start, bytes((bucket,)) + _LAST, newer, txn):
                if key == start:
                    continue
                if len(records) == limit:
                    return records, last[1:]
                last = key
                records.append(decode_record(raw))
        return records, b""

    def changes(self, since: int, limit: int) -> list[Change] | None:
        """Changes numbered since+1 …, at most `limit` and (but for the first) CHANGES_MAX_BYTES; None if the
        log does not reach back to them, or this store has not come as far as `since`."""
        found: list[Change] = []
        size = 0
        newer = self._newer
        with self._environment.begin() as txn:
            cursor = txn.cursor(db=self._tables.changes)
            written = cursor.key() if cursor.last() else b""
            if since == int.from_bytes(max([written, *list(newer.changes)])):
                return found
            for key, encoded in self._walk("changes", change_key(since + 1), _LAST, newer, txn):
                size += len(encoded)
                if key != change_key(since + 1 + len(found)) or len(found) == limit:
                    break
                if found and size > CHANGES_MAX_BYTES:
                    break
                found.append(decode_change(encoded))
        return found or None

    def _walk(
        self, table: str, first: bytes, last: bytes, newer: Newer, txn: "lmdb.Transaction[bytes]"
    ) -> Iterator[tuple[bytes, bytes]]:
        """Keys and values from `first` to `last`, in order."""
        layer: Layer = getattr(newer, table)
        # `list` takes them at one moment, while others are added.
        ahead = deque(sorted(item for item in list(layer.items()) if first <= item[0] <= last))
        cursor: Any = txn.cursor(db=getattr(self._tables, table))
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
        """How far the scrubber had got."""
        with self._environment.begin() as txn:
            return txn.get(b"place", db=self._tables.meta) or b""

    # -- reading back: not for the thread that serves ------------------------------------------

    def check(self, parts: Sequence[Part]) -> list[int]:
        """Of each part, what was found (interface.py's PageChecker)."""
        found = [NOT_THERE] * len(parts)
        with DiskReads(self._doubts) as disk:
            checks = PageChecks(self._files, self._segments, disk)
            # In the order in which they lie on the disk.
            extents = [self._extent(record_key(part.name, part.version)) or b"" for part in parts]
            for index in sorted(range(len(parts)), key=extents.__getitem__):
                found[index] = self._check_part(parts[index], checks)
        return found

    def _check_part(self, part: Part, checks: PageChecks) -> int:
        key, newer = record_key(part.name, part.version), self._newer
        with self._environment.begin() as txn:
            raw = self._get("records", key, newer, txn)
            extent = self._get("places", inline_key(key), newer, txn)
            data = self._get("inline", inline_key(key), newer, txn)
            digests = self._get("lists", key, newer, txn)
        if raw is None:
            return NOT_THERE
        record = decode_record(raw)
        try:
            if record.size > INLINE_MAX_BYTES:
                is_right = digests is not None and checks.large(key, record, digests, part)
            elif extent is not None:
                is_right = checks.small(record, extent, part)
            else:
                is_right = _has_digest(data or b"", record)
        except FileNotFoundError:
            if extent is not None and self._extent(key) not in (None, extent):
                return self._check_part(part, checks)  # it was moved
            is_right = False
        except OSError as error:
            # Nothing is known of it then, and nobody may conclude that its bytes are gone.
            return NOT_THERE if error.errno in _OUR_LACK else UNREADABLE
        if is_right:
            return GOOD
        # A drop of it that came in between deletes its file.
        return WRONG if self._record(key) == record else NOT_THERE

    def read_back(self) -> None:
        """Read a little of the index from the disk. Raises OSError."""
        self._probe.read()

    # -- damage -----------------------------------------------------------------------------

    def take_damaged(self) -> list[Dropped]:
        """What reading came across since the last time."""
        if not self.damaged:
            return []
        damaged, self.damaged = self.damaged, []
        return damaged

    def note_damage(self, record: Record) -> None:
        """List a page among the damaged."""
        found = Dropped(record.name, record.version)
        if found not in self.damaged and len(self.damaged) < DAMAGED_MAX:
            self.damaged.append(found)

    # -- where bytes lie -------------------------------------------------------------------

    def _record(self, key: bytes) -> Record | None:
        newer = self._newer
        with self._environment.begin() as txn:
            raw = self._get("records", key, newer, txn)
        return None if raw is None else decode_record(raw)

    def _extent(self, key: bytes) -> bytes | None:
        """Of a small page, by its record key."""
        newer = self._newer
        with self._environment.begin() as txn:
            return self._get("places", inline_key(key), newer, txn)

    def _read_extent(self, key: bytes, extent: bytes) -> bytes | None:
        """A small page; None if it was dropped since, or cannot be read."""
        data = b""
        segment, offset, size = unpack_extent(extent)
        try:
            data = self._segments.read(segment, offset, size)
        except OSError as error:
            if error.errno in _OUR_LACK:
                self._tell_lack(error)
                return None
        if len(data) == size:
            return data
        # Its segment may have been given back since: then it was moved, or dropped.
        now = self._extent(key)
        if now is None:
            return None
        if now != extent:
            return self._read_extent(key, now)
        if record := self._record(key):
            self.note_damage(record)
        return None

    def _read_file(self, key: bytes, record: Record, offset: int, length: int) -> bytes | None:
        wanted = max(0, min(length, record.size - offset))
        try:
            data = self._files.read(key, offset, wanted)
        except OSError as error:
            if error.errno in _OUR_LACK:
                # As if it were not held: the reader goes on at another holder, and may come again.
                self._tell_lack(error)
                return None
            data = None
        if data is None or len(data) < wanted:
            # Dropped since the record was read, or else damaged.
            if self._record(key) is not None:
                self.note_damage(record)
            return None
        return data

    def _tell_lack(self, error: OSError) -> None:
        now = time.monotonic()
        if now >= self._lack_told_at + _TELL_LACK_S:
            self._lack_told_at = now
            _log.error("pages that have a file of their own cannot be read now: %s", error)


class SharedPageReader(PageReader):
    """A page store that another process has open, for as long as it lives. Writes nothing, takes no lock."""

    def __init__(self, path: Path, *, map_bytes: int = 1 << 40) -> None:
        """Raises Refused if there is no page store."""
        file = path / STORE_NAME
        try:
            environment = lmdb.open(
                str(file), map_size=map_bytes, subdir=False, readonly=True, create=False, readahead=False,
                lock=True, max_dbs=8, max_readers=126, max_spare_txns=8,
            )  # fmt: skip
        except lmdb.Error as error:
            raise Refused(f"{path} is not the directory of a web server: {error}") from error
        environment.reader_check()
        try:
            files, segments = PageFiles(path / "pages", make=False), SegmentReader(path / SEGMENTS_NAME)
            super().__init__(environment, find_tables(environment), files, segments)
        except BaseException:
            environment.close()
            raise
