"""The consistency check of a page store's index, at each start and while the server runs.

It runs in a child process, because a damaged index can crash its reader (a truncated file causes SIGBUS).
Within a time limit, it checks in this order that:

  1. the index opens, has a known format, and can replay the commits made since it was last saved
  2. every page's metadata matches its checksum, and the totals match the store's counters
  3. every large page's files have the right size
  4. the most recently written pages match their digests (newest first, up to LAST_BYTES and LAST_PAGES)

After a failure in step 1 or 2, the index must be rebuilt. Steps 3 and 4 report individual damaged pages. The
time limit does not apply before a migration, which would copy the damage of an index into the segments.

The check also runs beside the web server: regularly, and whenever damage is suspected. It then skips the
replay, and writes nothing.
"""

import errno
import logging
import os
import signal
import struct
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import closing
from itertools import islice
from math import inf
from pathlib import Path
from typing import Final

import lmdb
import msgspec
from msgspec import Struct

from dws.errors import DwsError, Refused
from dws.protocol.config import Config
from dws.protocol.limits import CHUNK_BYTES, INLINE_MAX_BYTES, MANIFEST_BUCKETS, MIB
from dws.protocol.messages import Record, decode_change
from dws.protocol.names import MASK_64, record_hash
from dws.runtime.background import in_background
from dws.runtime.files.checked_files import exists
from dws.runtime.files.store_directory import (
    RESERVE_NAME,
    SEGMENTS_NAME,
    STORE_NAME,
    installation_lock,
    map_bytes_for,
    open_read_only,
)
from dws.runtime.isolation import ChildCrashed, IsolatedProcess, report_progress
from dws.runtime.scheduling import give_way
from dws.stores.check_schedule import CheckSchedule
from dws.stores.interface import GOOD, UNREADABLE, WRONG, Part
from dws.stores.lmdb_space import is_out_of_space
from dws.stores.pages.disk_reads import DirectReadCheck, DiskReads
from dws.stores.pages.page_files import PageFiles, has_size
from dws.stores.pages.page_index import occupied_bytes
from dws.stores.pages.page_reader import RESOURCE_ERRORS, PageReader
from dws.stores.pages.page_tables import (
    IndexCheckpoint,
    IndexDamaged,
    PageRows,
    PageTables,
    StoreState,
    change_key,
    decode_head,
    decode_state,
    find_tables,
    has_digest,
    inline_key,
    open_tables,
    page_key_of,
    read_rows,
    verified,
)
from dws.stores.pages.recovery import read_meta, resume, write_checkpoint
from dws.stores.pages.segments import (
    NO_SEGMENT,
    SegmentReader,
    Segments,
    sizes_in,
    unpack_extent,
)

#: How much recent data is verified: more than a disk could have had pending when the server died.
LAST_BYTES: Final = 64 * MIB
LAST_PAGES: Final = 10_000
#: The maximum number of damaged pages to report. The scrubber finds the rest.
DAMAGED_MAX: Final = 1000
_UNRELATED_ERRORS: Final = (errno.EACCES, errno.EPERM, errno.EROFS, *RESOURCE_ERRORS)
#: The block size, the flags and the last used block in a header of LMDB, and the flags that dws's files have.
_LMDB_HEADER: Final = struct.Struct("=40xIH90xQ")
_LMDB_FLAGS: Final = 0x4008
#: The clock is read after this many index entries.
_STEP_ENTRIES: Final = 100

_log = logging.getLogger("dws.store")

#: The check waits this long, so that it does not compete with the start of the host's other processes.
_DELAY_S: Final = 3.0


class CheckResult(Struct):
    """The result of a consistency check. `fault` is set if the index is damaged, and `refused` if its format
    needs another release or its disk is full. `damaged` lists individual pages as (name, version)."""

    fault: str = ""
    damaged: list[tuple[str, int]] = []
    text: str = ""
    refused: str = ""
    is_partial: bool = False  # the time limit ended the check


class CheckFailed(DwsError):
    """The consistency check was killed, timed out or could not read, so the store's state is unknown."""


def walk(path: Path, within_s: float, *, is_in_use: bool = False) -> CheckResult:
    """Run a consistency check (like fsck) of the page store at `path`, in a child process. The caller must
    hold the directory's lock, and pass `is_in_use` if it has the store open. Raises CheckFailed, or Refused
    if the store's format is unknown.

    A failed read, which LMDB meets as SIGBUS, counts against the index only if it recurs while the segments
    can be read. The index then has a bad sector or is truncated, and the segments can replace it.
    """
    for _ in range(2):
        result = _walk_once(path, within_s, is_in_use=is_in_use)
        if not result.fault.endswith((signal.SIGBUS.name, os.strerror(errno.EIO))):
            break
        segments = SegmentReader(path / SEGMENTS_NAME)
        try:
            with DiskReads(DirectReadCheck()) as disk:
                for segment in sorted(sizes_in(segments.directory))[-1:]:
                    disk.read(segments.path(segment), 0, 1)
        except OSError as error:
            raise CheckFailed(f"{path}: the consistency check cannot read the disk: {error}") from error
    return result


def _walk_once(path: Path, within_s: float, *, is_in_use: bool) -> CheckResult:
    try:
        with closing(IsolatedProcess()) as child:
            result = child.call(_look_in_child, path, within_s, is_in_use=is_in_use)
    except ChildCrashed as crash:
        return CheckResult(str(crash))
    except Exception as error:
        raise CheckFailed(f"{path}: the consistency check did not finish: {error}") from error
    if result.refused:
        raise Refused(result.refused)
    return result


def _look_in_child(path: Path, within_s: float, *, is_in_use: bool = False) -> CheckResult:
    report_progress()
    if is_in_use:
        give_way()
    try:
        return look(path, within_s, is_in_use=is_in_use, on_progress=report_progress)
    except Refused as refused:
        return CheckResult(refused=str(refused))


def look(
    path: Path, within_s: float, *, is_in_use: bool = False, on_progress: Callable[[], object] = lambda: None
) -> CheckResult:
    """Run the consistency check in this process, which a damaged store may crash. Raises Refused if the
    store's format is unknown."""
    try:
        if not is_in_use:
            if _was_never_used(path):
                return CheckResult(text="the store was never used")
            _replay(path)
        with (
            installation_lock(path, is_reader=True),
            closing(_Checker(path, within_s, on_progress, is_in_use=is_in_use)) as checker,
        ):
            return checker.walk()
    except (lmdb.Error, msgspec.DecodeError, ValueError, OverflowError, struct.error) as error:
        if any(os.strerror(each) in str(error) for each in _UNRELATED_ERRORS):
            return CheckResult(refused=f"cannot check {path}: {error}")
        if is_out_of_space(error, path) and not isinstance(error, lmdb.MapFullError):
            return CheckResult(refused=f"{path}: the disk is too full to update the index; free some space")
        if isinstance(error, lmdb.Error) and os.strerror(errno.EIO) in str(error):  # a write has failed
            return CheckResult(refused=f"cannot update the index in {path}: {error}")
        return CheckResult(str(error) or type(error).__name__)


def _check_headers(index: Path) -> None:
    """Raise IndexDamaged for damage to LMDB's headers that LMDB would report as a lack of resources."""
    if not exists(index):
        raise IndexDamaged("the file is missing")
    with index.open("rb") as file:
        block_bytes = 0
        for _ in range(2):
            try:
                header = os.pread(file.fileno(), _LMDB_HEADER.size, block_bytes)
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                raise IndexDamaged(f"its header cannot be read: {error.strerror}") from error
            block_bytes, flags, last_block = _LMDB_HEADER.unpack(header.ljust(_LMDB_HEADER.size, b"\0"))
            # LMDB does not write blocks that are freed at once, so the file may be somewhat shorter.
            if not block_bytes or flags & ~_LMDB_FLAGS or last_block * block_bytes > 2 * index.stat().st_size:
                raise IndexDamaged("the file is truncated, or its header is invalid")


def _open(path: Path, *, readonly: bool, is_in_use: bool = False) -> lmdb.Environment:
    _check_headers(path / STORE_NAME)
    if readonly:
        return open_read_only(path / STORE_NAME, is_in_use=is_in_use, readahead=True)
    # The caller's directory lock excludes other writers, so LMDB's lock is not needed.
    return lmdb.open(
        str(path / STORE_NAME), map_size=map_bytes_for(path / STORE_NAME), subdir=False, create=False,
        lock=False, readahead=False, max_dbs=8,
    )  # fmt: skip


def _replay(path: Path) -> None:
    """Bring the LMDB index up to date with the commits in the segment files."""
    with _open(path, readonly=False) as environment:
        tables = open_tables(environment)
        with closing(Segments(path / SEGMENTS_NAME, path / RESERVE_NAME)) as segments:
            known = resume(environment, tables, segments)
            write_checkpoint(environment, tables, known, segments)


def _was_never_used(path: Path) -> bool:
    """Return True if the store is empty because a process was killed while creating it."""
    if sizes_in(path / SEGMENTS_NAME):
        return False
    if not (path / STORE_NAME).stat().st_size:
        return True
    with _open(path, readonly=True) as environment:
        return not environment.stat()["entries"]


class _Checker:
    def __init__(
        self, path: Path, within_s: float, on_progress: Callable[[], object], *, is_in_use: bool
    ) -> None:
        self._on_progress = on_progress
        self._within_s = within_s
        self._until = time.monotonic() + within_s
        self._is_in_use = is_in_use
        self._is_partial = False
        self._environment = _open(path, readonly=True, is_in_use=is_in_use)
        self._tables: PageTables = find_tables(self._environment)
        self._files = PageFiles(path / "pages", make=False)
        segments = SegmentReader(path / SEGMENTS_NAME)
        self._reader = PageReader(self._environment, self._tables, self._files, segments)
        self._live: Counter[int] = Counter()
        self._size_bytes = 0
        self._damaged: dict[tuple[str, int], None] = {}
        self._seen = 0
        self._files_seen = 0
        self._checked = 0

    def close(self) -> None:
        self._reader.close()

    def walk(self) -> CheckResult:
        for bucket in range(MANIFEST_BUCKETS):
            # A long transaction would keep a running server from reusing the index's free blocks.
            with self._environment.begin() as txn:
                meta = read_meta(txn, self._tables)
                state, head = decode_state(meta[b"state"]), decode_head(meta[b"log"])
                if NO_SEGMENT in head.outdated:
                    self._until = inf
                self._check_bucket(txn, bucket, state, head)
            if self._is_partial:
                break
        totals = self._seen, self._size_bytes, dict(self._live)
        if not (self._is_partial or self._is_in_use) and totals != (state.pages, state.bytes, head.live):
            raise IndexDamaged("the store's records do not match its counters")
        self._check_logs()
        self._check_last()
        text = f"{self._seen:,} of {state.pages:,} records read, {self._files_seen:,} files found, "
        text += f"{self._checked:,} of the latest pages verified"
        if self._is_partial:
            text += "; stopped at the time limit"
        if self._damaged:
            text += f"; {len(self._damaged):,} pages are damaged"
        return CheckResult("", list(self._damaged), text, is_partial=self._is_partial)

    def _check_bucket(
        self, txn: "lmdb.Transaction[bytes]", bucket: int, state: StoreState, head: IndexCheckpoint
    ) -> None:
        def get(table: str, key: bytes) -> bytes | None:
            return txn.get(key, db=getattr(self._tables, table))

        total, previous, cursor = 0, bucket.to_bytes(), txn.cursor(db=self._tables.records)
        for key in cursor.iternext(values=False) if cursor.set_range(previous) else ():
            if key[:1] > bucket.to_bytes():
                break
            if key <= previous or (rows := read_rows(get, key)) is None:
                raise IndexDamaged("the keys are out of order")
            record, previous = rows.record, key
            total += record_hash(page_key_of(key), record.version)
            self._size_bytes += record.size
            self._seen += 1
            self._check_place(rows, get("inline", inline_key(key)), head)
            if record.size > INLINE_MAX_BYTES:
                self._check_file(key, record)
            # A large page may have thousands of files.
            if (record.size > INLINE_MAX_BYTES or not self._seen % _STEP_ENTRIES) and self._is_late():
                return
        if total & MASK_64 != state.sums[bucket]:
            raise IndexDamaged("the store's records do not match its counters")

    def _check_place(self, rows: PageRows, copy: bytes | None, head: IndexCheckpoint) -> None:
        if not rows.place and NO_SEGMENT in head.outdated:
            return
        if not rows.place or (segment := unpack_extent(rows.place)[0]) not in head.live:
            raise IndexDamaged("the index has records without content")
        if copy is not None and not has_digest(copy, rows.record):
            raise IndexDamaged(f"the second copy of {rows.record.name!r} does not match its digest")
        self._live[segment] += occupied_bytes(rows)

    def _check_logs(self) -> None:
        with self._environment.begin() as txn:
            for key, row in txn.cursor(db=self._tables.tombstones):
                verified(row, key)
                if self._is_late():
                    return
            for key, row in txn.cursor(db=self._tables.changes):
                if change_key(decode_change(row).number) != key:
                    raise IndexDamaged("a change is stored under the wrong number")
                if self._is_late():
                    return

    def _check_file(self, key: bytes, record: Record) -> None:
        try:
            is_whole = has_size(self._files.path(key), record.size, 0, record.size)
        except OSError:
            is_whole = False
        self._files_seen += is_whole
        if not is_whole:
            self._note(record)

    def _check_last(self) -> None:
        left_bytes = LAST_BYTES
        self._until = max(self._until, time.monotonic() + min(1.0, self._within_s))
        for record in islice(self._latest(), LAST_PAGES):
            if record.size > left_bytes or self._is_late():
                return
            left_bytes -= record.size
            last = max(1, -(-record.size // CHUNK_BYTES))
            verdict = self._reader.check([Part(record.name, record.version, 0, last)])[0]
            if verdict in (WRONG, UNREADABLE):
                self._note(record)
            self._checked += verdict == GOOD

    def _latest(self) -> Iterator[Record]:
        """Yield the records of recently stored pages, newest first."""
        with self._environment.begin() as txn:
            for raw in txn.cursor(db=self._tables.changes).iterprev(keys=False):
                yield from decode_change(raw).added

    def _note(self, record: Record) -> None:
        if self._is_in_use and self._reader.record(record.name, record.version) is None:
            return  # the server has deleted the page meanwhile
        if len(self._damaged) < DAMAGED_MAX:
            self._damaged[record.name, record.version] = None

    def _is_late(self) -> bool:
        self._on_progress()
        is_late = time.monotonic() > self._until
        self._is_partial |= is_late
        return is_late


class BackgroundCheck:
    """Runs the checks that `schedule` asks for, each in a child process that ends when this process does."""

    def __init__(self, path: Path, config: Config, now: float) -> None:
        self.schedule = CheckSchedule(config, now + _DELAY_S, is_checked=True)
        self._path = path
        self._running: Future[CheckResult] | None = None
        self._began_at = now

    def poll(self, now: float) -> CheckResult | None:
        """Start a check if one is due. Return each check's result once. Raises IndexDamaged."""
        if self._running is None and self.schedule.begins(now):
            self._began_at = now
            self._running = in_background(lambda: walk(self._path, inf, is_in_use=True), "dws-store-check")
        if self._running is None or not self._running.done():
            return None
        done, self._running = self._running, None
        self.schedule.ended(now, now - self._began_at, has_passed=done.exception() is None)
        try:
            result = done.result()
        except DwsError as error:
            _log.warning("cannot finish the check of the index, which will be repeated: %s", error)
            return None
        if result.fault:
            raise IndexDamaged(result.fault)
        _log.info("background consistency check: %s", result.text)
        return result
