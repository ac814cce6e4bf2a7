"""The consistency check of a page store after an unclean shutdown.

It runs in a child process, because a damaged index can crash its reader (a truncated file causes SIGBUS).
Within a time limit, it checks in this order that:

  1. the index opens, has a known format, and can replay the commits made since it was last saved
  2. every page's metadata is readable, and the totals match the store's counters
  3. every large page's files have the right size, and the files shared by small pages are long enough
  4. the most recently written pages match their digests (newest first, up to LAST_BYTES and LAST_PAGES)

A failure in step 1 or 2 makes the whole store unusable. Steps 3 and 4 report individual damaged pages. The
background corruption scan covers anything that the time limit cuts off.

The check can also run beside the web server. It then skips the replay, and writes nothing.
"""

import errno
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Final

import lmdb
import msgspec
from msgspec import Struct

import dws
from dws.errors import DwsError, Refused
from dws.protocol.limits import CHUNK_BYTES, INLINE_MAX_BYTES, MANIFEST_BUCKETS, MIB
from dws.protocol.messages import Record, decode_change, decode_record
from dws.protocol.names import MASK_64, bucket_of, record_hash
from dws.stores.interface import GOOD, UNREADABLE, WRONG, Part
from dws.stores.pages.page_files import PageFiles
from dws.stores.pages.page_layout import has_size
from dws.stores.pages.page_reader import PageReader
from dws.stores.pages.page_tables import (
    PageTables,
    StoreState,
    decode_identity,
    decode_state,
    find_tables,
    open_tables,
    page_key_of,
    record_key,
)
from dws.stores.pages.recovery import resume, write_checkpoint
from dws.stores.pages.segments import SegmentReader, Segments, sizes_in, unpack_extent
from dws.stores.preallocation import is_out_of_space
from dws.stores.store_directory import RESERVE_NAME, SEGMENTS_NAME, STORE_NAME
from patterns.zeromq.lifeline import tie

#: How much recent data is verified: more than a disk could have had pending when the server died.
LAST_BYTES: Final = 64 * MIB
LAST_PAGES: Final = 10_000
#: The maximum number of damaged pages to report. The scrubber finds the rest.
DAMAGED_MAX: Final = 1000
#: Signals that mean a process crashed, rather than being killed by another process.
FAULT_SIGNALS: Final = (signal.SIGSEGV, signal.SIGBUS, signal.SIGILL, signal.SIGFPE, signal.SIGABRT)
#: A child that overruns its time limit by this much is assumed to hang on the disk.
_HANGS_S: Final = 60.0
_IN_USE: Final = "--in-use"
#: The clock is read after this many index entries.
_STEP_ENTRIES: Final = 100


class CheckResult(Struct):
    """The result of a consistency check. `fault` is set if the store is unusable, and `refused` if its format
    needs another release or its disk is full. `damaged` lists individual pages as (name, version)."""

    fault: str = ""
    damaged: list[tuple[str, int]] = []
    text: str = ""
    refused: str = ""
    is_partial: bool = False  # the time limit ended the check


class CheckFailed(DwsError):
    """The consistency check was killed or timed out, so the state of the store is unknown."""


def walk(path: Path, within_s: float, *, is_in_use: bool = False) -> CheckResult:
    """Run a consistency check (like fsck) of the page store at `path`, in a child process. The caller must
    hold the directory's lock, and pass `is_in_use` if it has the store open. Raises CheckFailed, or Refused
    if the store's format is unknown."""
    read, lifeline = os.pipe()
    options = [_IN_USE] if is_in_use else []
    try:
        # Without -u, a warning that a full disk keeps out of the log would change the exit status.
        child = subprocess.run(
            [sys.executable, "-P", "-u", "-m", __name__, str(path), str(within_s), str(read), *options],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            pass_fds=[read],
            start_new_session=True,
            env=os.environ | {"PYTHONPATH": str(Path(dws.__file__).resolve().parent.parent)},
            timeout=within_s + _HANGS_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise CheckFailed(f"{path}: consistency check timed out in {within_s + _HANGS_S:g} s") from None
    finally:
        os.close(read)
        os.close(lifeline)
    code = child.returncode
    if -code in FAULT_SIGNALS:
        return CheckResult(f"the consistency check crashed with {signal.Signals(-code).name}")
    if code:
        raise CheckFailed(f"{path}: consistency check exited with status {code}; the store was not modified")
    result = msgspec.json.decode(child.stdout, type=CheckResult)
    if result.refused:
        raise Refused(result.refused)
    return result


def look(path: Path, within_s: float, *, is_in_use: bool = False) -> CheckResult:
    """Run the consistency check in this process, which a damaged store may crash. Raises Refused if the
    store's format is unknown."""
    try:
        if not is_in_use:
            if _was_never_used(path):
                return CheckResult(text="the store was never used")
            _replay(path)
        return _Checker(path, within_s, is_in_use=is_in_use).walk()
    except (lmdb.Error, msgspec.DecodeError, ValueError) as error:
        if is_out_of_space(error, path):
            return CheckResult(refused=f"{path}: the disk is too full to update the index; free some space")
        return CheckResult(f"{type(error).__name__}: {error}")
    except OSError as error:
        # Only EIO indicates a damaged store. Other errors, such as ENOMEM, are unrelated to it.
        if error.errno != errno.EIO:
            raise
        return CheckResult(f"disk read error: {error}")


def _open(path: Path, *, readonly: bool, is_in_use: bool = False) -> lmdb.Environment:
    # The caller's directory lock excludes other writers, so LMDB's lock is needed only if the caller writes.
    return lmdb.open(
        str(path / STORE_NAME), map_size=1 << 40, subdir=False, readonly=readonly, create=False,
        lock=is_in_use, readahead=readonly, max_dbs=8,
    )  # fmt: skip


def _replay(path: Path) -> None:
    """Bring the LMDB index up to date with the commits in the segment files."""
    with _open(path, readonly=False) as environment:
        tables = open_tables(environment)
        with closing(Segments(path / SEGMENTS_NAME, path / RESERVE_NAME)) as segments:
            known = resume(environment, tables, segments)
            write_checkpoint(environment, tables, known, segments.end)


def _was_never_used(path: Path) -> bool:
    """Return True if the store is empty because a process was killed while creating it."""
    if any((path / SEGMENTS_NAME).glob("*")):
        return False
    if not (path / STORE_NAME).stat().st_size:
        return True
    with _open(path, readonly=True) as environment:
        return not environment.stat()["entries"]


class _Checker:
    def __init__(self, path: Path, within_s: float, *, is_in_use: bool) -> None:
        self._within_s = within_s
        self._until = time.monotonic() + within_s
        self._is_in_use = is_in_use
        self._is_partial = False
        self._environment = _open(path, readonly=True, is_in_use=is_in_use)
        self._tables: PageTables = find_tables(self._environment)
        self._files = PageFiles(path / "pages", make=False)
        segments = SegmentReader(path / SEGMENTS_NAME)
        self._reader = PageReader(self._environment, self._tables, self._files, segments)
        self._segments = segments.directory
        self._size_bytes = (path / STORE_NAME).stat().st_size
        self._damaged: dict[tuple[str, int], None] = {}
        self._seen = 0
        self._files_seen = 0
        self._checked = 0

    def walk(self) -> CheckResult:
        with self._environment.begin(db=self._tables.meta) as txn:
            state = self._state(txn)
            fault = self._walk_records(txn, state)
        if not fault:
            self._touch_all()
            self._check_extents()
            self._check_last()
        text = f"{self._seen:,} of {state.pages:,} records read, {self._files_seen:,} files found, "
        text += f"{self._checked:,} of the latest pages verified"
        if self._is_partial:
            text += "; stopped at the time limit"
        if self._damaged:
            text += f"; {len(self._damaged):,} pages are damaged"
        return CheckResult(fault, list(self._damaged), text, is_partial=self._is_partial)

    def _state(self, txn: "lmdb.Transaction[bytes]") -> StoreState:
        identity, state = txn.get(b"identity"), txn.get(b"state")
        if identity is not None:
            decode_identity(identity)
        elif state is not None:
            raise ValueError("the store's server identity is missing")
        return StoreState() if state is None else decode_state(state)

    def _walk_records(self, txn: "lmdb.Transaction[bytes]", state: StoreState) -> str:
        """Check the index's page records. Return an error message or ""."""
        sums = [0] * MANIFEST_BUCKETS
        size_bytes = large = 0
        for key, raw in txn.cursor(db=self._tables.records):
            record = decode_record(raw)
            if record_key(record.name, record.version) != key:
                return f"the record of {record.name!r} is stored under the wrong key"
            sums[bucket_of(record.version)] += record_hash(page_key_of(key), record.version)
            size_bytes += record.size
            self._seen += 1
            if record.size > INLINE_MAX_BYTES:
                large += 1
                self._check_file(key, record)
            # A large page may have thousands of files.
            if (record.size > INLINE_MAX_BYTES or not self._seen % _STEP_ENTRIES) and self._is_late():
                return ""
        small = txn.stat(self._tables.inline)["entries"] + txn.stat(self._tables.places)["entries"]
        lists = txn.stat(self._tables.lists)["entries"]
        counters = (self._seen, size_bytes, [each & MASK_64 for each in sums])
        if counters != (state.pages, state.bytes, list(state.sums)):
            return "the store's records do not match its counters"
        if (small, lists) != (self._seen - large, large):
            return "the index has records without content, or content without a record"
        return ""

    def _check_file(self, key: bytes, record: Record) -> None:
        try:
            is_whole = has_size(self._files.path(key), record.size, 0, record.size)
        except OSError:
            is_whole = False
        self._files_seen += is_whole
        if not is_whole:
            self._note(record)

    def _touch_all(self) -> None:
        """If the index file looks truncated, read the pages stored in it. Reading past the end of a mapped
        file causes SIGBUS, which should kill this disposable checker process, not the web server later."""
        info, page_bytes = self._environment.info(), self._environment.stat()["psize"]
        if self._size_bytes >= (info["last_pgno"] + 1) * page_bytes:
            return
        with self._environment.begin(buffers=True) as txn:
            for number, value in enumerate(txn.cursor(db=self._tables.inline).iternext(keys=False)):
                _ = bytes(value[:1]) + bytes(value[-1:])
                if not number % _STEP_ENTRIES and self._is_late():
                    return

    def _check_extents(self) -> None:
        """Mark small pages as damaged if the segment file that holds them is missing or too short."""
        with self._environment.begin() as txn:
            sizes = sizes_in(self._segments)  # listed after the transaction began, because segments grow
            for number, (key, extent) in enumerate(txn.cursor(db=self._tables.places)):
                segment, offset, size = unpack_extent(extent)
                if offset + size > sizes.get(segment, -1):
                    raw = txn.get(
                        bucket_of(int.from_bytes(key[:8])).to_bytes() + key, db=self._tables.records
                    )
                    if raw is not None:
                        self._note(decode_record(raw))
                if not number % _STEP_ENTRIES and self._is_late():
                    return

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
        is_late = time.monotonic() > self._until
        self._is_partial |= is_late
        return is_late


def main(arguments: list[str]) -> int:
    path, within_s, lifeline, *options = arguments
    tie(int(lifeline))
    try:
        result = look(Path(path), float(within_s), is_in_use=_IN_USE in options)
    except Refused as refused:
        result = CheckResult(refused=str(refused))
    print(json.dumps(msgspec.to_builtins(result)))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
