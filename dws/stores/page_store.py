"""A web server's PageStore, implemented with append-only segments, page files and an LMDB index.

A commit appends one frame to the segments and syncs once. Only the writer thread may call `commit` and
`rest`. Any thread may read concurrently.
"""

import errno
import logging
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import islice
from pathlib import Path
from typing import Final

import lmdb
import msgspec
from msgspec.structs import replace

from dws.errors import Refused
from dws.limits import GIB, KIB, MANIFEST_BUCKETS, MIB, PAGE_MAX_BYTES
from dws.messages import decode_record
from dws.stores.cleaning import Cleaner
from dws.stores.interface import (
    GOOD,
    DiscardStaged,
    DropRecords,
    Identity,
    KeepCursor,
    LinkStaged,
    OpResult,
    PageStoreOp,
    Remember,
    SetAside,
    StoreBatch,
    WriteStaged,
)
from dws.stores.page_files import Gap, PageFiles, StagedFiles
from dws.stores.page_index import Counted, Edits, Live, Newer
from dws.stores.page_reader import PageReader
from dws.stores.page_tables import open_tables
from dws.stores.page_transaction import PageTransaction, Parts, Room, full
from dws.stores.quarantine import Quarantine
from dws.stores.resuming import Known, resume, write_all_down
from dws.stores.segments import SEGMENT_BYTES, Segments
from dws.stores.store_directory import (
    CATALOG_NAME,
    SEGMENTS_NAME,
    STORE_NAME,
    DirectoryLock,
    ReadOnly,
    make_directory,
    open_environment,
    refuse_foreign,
    sync_directory,
)

_log = logging.getLogger("dws.store")

#: Disk space that is always left free. LMDB reports a write that a full disk interrupts like a disk failure,
#: and deleting pages to free space requires writes too.
DISK_RESERVE_BYTES: Final = 64 * MIB
#: The index is checkpointed after this many pending page updates, or after this long. That limits the replay
#: after a crash, and the delay until other processes see a commit.
_NEWER_MAX: Final = 10_000
_NEWER_S: Final = 1.0
#: The compaction budget of each commit: a fixed number of bytes, plus a multiple of the bytes it deletes.
_MOVED_BYTES: Final = 64 * KIB
_MOVED_FOR_DROPPED: Final = 2
#: While the writer is idle: the delay before a checkpoint or compaction step, and the size of each step.
_REST_S: Final = 0.05
_MOVED_AT_REST_BYTES: Final = MIB
#: The most that a commit compacts to make space for its own data. More would look like a hung disk.
_MOVED_FOR_ROOM_BYTES: Final = 16 * MIB
#: A full disk accepts writes again only with this much free space, so that its state does not flap.
_ROOM_AGAIN_BYTES: Final = 4 * MIB
#: Hard links to a damaged file that are reported at once. The rest follow when these are quarantined.
_LINKS_MAX: Final = 500

_NO_ROOM: Final = (errno.ENOSPC, errno.EDQUOT)

#: Operations that are applied in a transaction.
Recorded = StoreBatch | DropRecords | Remember | SetAside | KeepCursor


class Group:
    """Operations that will share a transaction, with their indexes in the list passed to `commit`."""

    def __init__(self) -> None:
        self.ops: list[Recorded] = []
        self.indexes: list[int] = []
        self._handles: set[int] = set()  # of the staged files that they store
        self._drops = False

    def add(self, index: int, op: Recorded) -> None:
        self.ops.append(op)
        self.indexes.append(index)
        self._handles |= _staged_handles(op)
        self._drops = self._drops or isinstance(op, DropRecords | SetAside)

    def must_go_before(self, op: PageStoreOp) -> bool:
        """Return True if this group must be committed before `op` runs, because the order matters."""
        if isinstance(op, LinkStaged):
            return bool(self.ops)
        if isinstance(op, WriteStaged):
            return op.handle in self._handles
        if isinstance(op, DiscardStaged):
            return not self._handles.isdisjoint(op.handles)
        # Files of dropped pages are deleted after the transaction, which would hit a page stored again.
        return self._drops and bool(_staged_handles(op))


def _staged_handles(op: Recorded) -> set[int]:
    if isinstance(op, StoreBatch):
        return {blob.staged for blob in op.blobs if blob.data is None}
    return set()


def _bytes_of(op: Recorded) -> int:
    """Return the total size of the pages that the operation stores."""
    return sum(blob.record.size for blob in op.blobs) if isinstance(op, StoreBatch) else 0


class LmdbPageStore(PageReader):
    """A page store in a directory. Opening it locks the directory and fsyncs a new incarnation number."""

    def __init__(
        self,
        path: Path,
        *,
        quota_bytes: int,
        set_aside_bytes: int = 4 * GIB,
        map_bytes: int = 1 << 40,
        random_bytes: Callable[[int], bytes] = os.urandom,
        lock: DirectoryLock | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Open or create the store. The three size limits may differ from one open to the next.

        `quota_bytes` limits stored and staged page content, `set_aside_bytes` the quarantine, and `map_bytes`
        the LMDB index file. If the caller already holds the directory's `lock`, it passes it and keeps it.

        Raises Refused (in use, or not a store), ConfigError (`map_bytes`), OSError, lmdb.Error or SyncFailed.
        """
        self.path = path
        self.quota_bytes = quota_bytes
        self.identity: Identity
        self._counted: Counted
        self._live: Live
        self._scrubbed: bytes
        self._failure: BaseException | None = None
        self._clock = clock
        self._written_at = self._committed_at = clock()
        # The error of the last index checkpoint, or empty if it succeeded.
        self._lacks = ""
        self._is_full = False
        self._reported_links: set[bytes] = set()
        make_directory(path)
        with ExitStack() as undo:
            self._lock = DirectoryLock(path) if lock is None else None
            if self._lock is not None:
                undo.callback(self._lock.close)
            refuse_foreign(path, CATALOG_NAME, "balancer")
            environment = open_environment(
                path / STORE_NAME, map_bytes=map_bytes, databases=8, readahead=False
            )
            undo.callback(environment.close)
            segments = Segments(path / SEGMENTS_NAME)
            undo.callback(segments.close)
            super().__init__(environment, open_tables(environment), PageFiles(path / "pages"), segments)
            self._appended = segments
            self._staged = StagedFiles(path / "staging")
            self.quarantine = Quarantine(path / "quarantine", set_aside_bytes)
            self._begin_life(random_bytes)
            with environment.begin() as txn:
                has_inline = txn.stat(self._tables.inline)["entries"] > 0
            cleaner = Cleaner(segments, self._live, has_inline=has_inline)
            self._parts = Parts(
                segments, cleaner, self._files, self._staged, self.quarantine, self.check, self._report_links
            )
            self._settle_files()
            sync_directory(path)
            undo.pop_all()

    def close(self) -> None:
        """Close the store and unlock its directory. Call this after the other threads have stopped."""
        if self._failure is None:
            self._write_down()
            self._failure = Refused("the store is closed")
        self._staged.close()
        super().close()
        if self._lock is not None:
            self._lock.close()

    @property
    def number(self) -> int:
        """The sequence number of the last durable change."""
        return self._counted.state.number

    def summary(self) -> tuple[int, list[int]]:
        """Return the change number and the 256 bucket checksums at that change."""
        state = self._counted.state
        return state.number, list(state.sums)

    def usage(self) -> StoreUsage:
        """Return the number of pages, their total size, and the free space."""
        state, free = self._counted.state, self._disk_free()
        if self._can_move(free):
            free += self._parts.cleaner.waste()
        self._is_full = free < (_ROOM_AGAIN_BYTES if self._is_full else 1)
        free = 0 if self._is_full else max(0, min(self._quota_room(), free))
        return StoreUsage(state.pages, state.bytes, free)

    @property
    def is_disk_full(self) -> bool:
        """True if the last call to `usage` found the disk full."""
        return self._is_full

    def place(self) -> bytes:
        """Return the scrubber's saved cursor."""
        return self._scrubbed

    # -- writing -----------------------------------------------------------------------

    def commit(self, ops: Sequence[PageStoreOp]) -> list[OpResult]:
        """Execute the operations in order, durably, and return one result for each.

        Raises SyncFailed, OSError or lmdb.Error if the disk fails, and then Refused on every later call until
        the store is reopened. ReadOnly also stops all writes, but committed data remains readable.
        """
        if self._failure is not None:
            raise Refused(f"{self.path}: an earlier commit failed ({self._failure}); reopen the store")
        with self._to_the_first_failure():
            results = self._commit(ops)
            self._committed_at = self._clock()
            self._write_down_in_time()
            return results

    def rest(self) -> float | None:
        """Compact segments or checkpoint the index while the writer is idle. Return the seconds until the
        next call, or None if no call is needed before the next commit. Raises the same errors as `commit`."""
        if self._failure is not None:
            return None
        with self._to_the_first_failure():
            free = self._disk_free()
            is_short = free < self._parts.cleaner.waste()
            if self._can_move(free) and self._parts.cleaner.is_wanted(all_waste=is_short):
                self._transact([], _MOVED_AT_REST_BYTES, all_waste=is_short)
                self._write_down_in_time()
                return _REST_S
            if self._written_end == self._appended.end:
                return None
            wait_s = self._committed_at + _REST_S - self._clock()
            if wait_s <= 0:
                self._write_down()
                return _REST_S if self._lacks else None
            return wait_s

    @contextmanager
    def _to_the_first_failure(self) -> Iterator[None]:
        """Record any exception from the block as the store's failure, which blocks all later writes."""
        try:
            yield
        except BaseException as failure:
            self._failure = failure
            if isinstance(failure, OSError | lmdb.Error) and os.strerror(errno.EROFS) in str(failure):
                raise ReadOnly(f"{self.path}: {failure}") from failure
            raise

    def _commit(self, ops: Sequence[PageStoreOp]) -> list[OpResult]:
        results = [OpResult()] * len(ops)
        group = Group()
        for index, op in enumerate(ops):
            if group.must_go_before(op):
                self._settle(group, results)
                group = Group()
            if isinstance(op, WriteStaged | DiscardStaged):
                results[index] = self._stage(op)
            elif isinstance(op, LinkStaged):
                results[index] = self._link(op)
            else:
                group.add(index, op)
        self._settle(group, results)
        return results

    def _settle(self, group: Group, results: list[OpResult]) -> None:
        if group.ops:
            for index, result in zip(group.indexes, self._transact(group.ops), strict=True):
                results[index] = result

    def _transact(
        self, ops: list[Recorded], moved_bytes: int = 0, *, all_waste: bool = False
    ) -> list[OpResult]:
        """Run the operations in one transaction, or one by one if there is no space for all of them."""
        room = self._room_for(ops) if ops else self._room()
        # This transaction only reads. It lets fault drills stall a commit by holding LMDB's write lock.
        with self._environment.begin(write=True) as held:
            edits = Edits(self._tables, held, self._newer, self._counted, self._live)
            anew = all_waste and self._parts.cleaner.ends_in_waste()
            txn = PageTransaction(self._parts, edits, self.identity, room, anew=anew)
            try:
                results = [txn.apply(op) for op in ops]
                enough = _MOVED_BYTES + _MOVED_FOR_DROPPED * edits.left_bytes
                txn.clean(moved_bytes or enough, all_waste=all_waste)
                written = txn.commit()
            except Exception as error:
                if not _is_no_room(error):
                    raise
                txn.abandon()
                refusal = str(error)
            else:
                refusal = ""
                if written is not None:
                    self._counted = edits.merge()
                    self.identity = txn.identity
                    self._scrubbed = self._scrubbed if written.cursor is None else written.cursor
        if not refusal:
            if txn.changes_files:
                # Other processes see only the checkpointed index. They serve large pages from files, and
                # would consider a page damaged if its file were gone.
                self._write_down()
            txn.finish()
            return results
        if len(ops) == 1:
            return [self._refuse(ops[0], refusal)]
        return [self._transact([op])[0] for op in ops]

    def _write_down_in_time(self) -> None:
        newer = len(self._newer.places) + len(self._newer.lists)
        if newer >= _NEWER_MAX or self._clock() >= self._written_at + _NEWER_S:
            self._write_down()

    def _write_down(self) -> None:
        """Write pending index updates to LMDB, then delete the segments that have no live pages."""
        self._written_at = self._clock()
        end = self._appended.end
        known = Known(self._counted, self._live, self._newer, self.identity, self._scrubbed)
        try:
            write_all_down(self._environment, self._tables, known, end)
        except Exception as error:
            # LMDB reports a short write on a full disk as EIO. The data is safe in the segments.
            is_cut_short = os.strerror(errno.EIO) in str(error) and self._disk_free() <= 0
            if not (_is_no_room(error) or is_cut_short):
                raise
            if not self._lacks:
                _log.error("%s: not enough space to grow the index: %s", self.path, error)
            self._lacks = str(error)
            return
        self._lacks = ""
        self._newer, self._written_end = Newer(), end
        for segment in [each for each in self._appended.sizes if each not in self._live.by_segment]:
            if segment != end.segment:
                self._appended.remove(segment)

    def _refuse(self, op: Recorded, reason: str) -> OpResult:
        return full(_bytes_of(op), self._room().disk, f"on the disk: {reason}")

    def _stage(self, op: WriteStaged | DiscardStaged) -> OpResult:
        if isinstance(op, DiscardStaged):
            for handle in op.handles:
                self._staged.discard(handle)
            return OpResult()
        end = op.offset + len(op.data)
        if end > PAGE_MAX_BYTES:
            return OpResult(code="over-bound", text=f"page too large: {end:,} bytes, max {PAGE_MAX_BYTES:,}")
        growth = max(0, end - (self._staged.size(op.handle) or 0))
        quota, disk = self._quota_room(), self._disk_free()
        if growth > min(quota, disk):
            return full(growth, min(quota, disk), "under the quota" if quota < disk else "on the disk")
        try:
            self._staged.write(op.handle, op.offset, op.data)
        except Gap as gap:
            return OpResult(code="bad-request", text=str(gap))
        except OSError as error:
            if not _is_no_room(error):
                raise
            return full(growth, disk, f"on the disk: {error}")
        return OpResult()

    def _link(self, op: LinkStaged) -> OpResult:
        record = self.record(op.part.name, op.part.version)
        if record is None or self.check([op.part]) != [GOOD]:
            return OpResult(code="not-held", text="cannot link the page: this server has no intact copy")
        # A linked page counts fully against the quota, because the original may be deleted.
        if record.size > self._quota_room():
            return full(record.size, self._quota_room(), "under the quota")
        if op.is_last:
            try:
                self._staged.link(op.handle, self.page_file(record), record.size)
            except OSError as error:
                # The file system may not support hard links, or the file may be at its link limit.
                return OpResult(code="refused", text=f"cannot create a hard link: {error}")
        return OpResult()

    def _report_links(self, key: bytes) -> None:
        """Report the other pages that share this damaged file, so that they are checked and repaired too."""
        if key in self._reported_links:
            # The search that found this page found the others too. Searching is slow in a large store.
            self._reported_links.remove(key)
            return
        try:
            links = list(islice(self._files.links_to(key), _LINKS_MAX))
        except OSError as error:
            if not isinstance(error, FileNotFoundError):
                _log.warning("%s: cannot search for hard links to a damaged file: %s", self.path, error)
            return
        # If the list was cut off, its last page starts the next search.
        self._reported_links = set(links[: _LINKS_MAX - 1])
        for record in filter(None, map(self._record, links)):
            self.note_damage(record)

    # -- free space ----------------------------------------------------------------------

    def _room(self) -> Room:
        return Room(self._quota_room(), 0 if self._lacks else self._disk_free())

    def _room_for(self, ops: list[Recorded]) -> Room:
        """Return the free space, after compacting if the disk is too full for these operations."""
        left_bytes = _MOVED_FOR_ROOM_BYTES
        # The size of the operations is computed only if the disk has less free space than garbage.
        while (room := self._room()).disk < (waste := self._parts.cleaner.waste()) and left_bytes > 0:
            wanted = sum(map(_bytes_of, ops))
            if not wanted or not room.disk < wanted < waste or not self._can_move(room.disk):
                break
            step_bytes = min(left_bytes, SEGMENT_BYTES)
            left_bytes -= step_bytes
            self._transact([], step_bytes, all_waste=True)
            self._write_down()
            if self._parts.cleaner.waste() >= waste:
                break
        return room

    def _can_move(self, free_bytes: int) -> bool:
        """Return True if the disk has enough free space for the copies that compaction writes."""
        return free_bytes + DISK_RESERVE_BYTES > 2 * _MOVED_FOR_ROOM_BYTES

    def _quota_room(self) -> int:
        return self.quota_bytes - self._counted.state.bytes - self._staged.bytes

    def _disk_free(self) -> int:
        disk = os.statvfs(self.path)
        return disk.f_bavail * disk.f_frsize - DISK_RESERVE_BYTES

    # -- opening -------------------------------------------------------------------------

    def _begin_life(self, random_bytes: Callable[[int], bytes]) -> None:
        """Recover the store's state and identity, and durably increment the incarnation."""
        try:
            known = resume(self._environment, self._tables, self._appended)
        except (ValueError, msgspec.DecodeError) as error:
            raise Refused(f"{self.path} is a damaged store: {error}") from error
        last = known.identity or Identity(random_bytes(16), 0)
        starts = (last.incarnation >> 32) + 1
        self.identity = replace(last, incarnation=starts << 32 | int.from_bytes(random_bytes(4)))
        self._counted, self._live, self._scrubbed = known.counted, known.live, known.cursor
        self._written_end = self._appended.end
        write_all_down(
            self._environment, self._tables, known._replace(identity=self.identity), self._written_end
        )

    def _settle_files(self) -> None:
        """Delete page files that have no record, and list records that have no file as damaged."""
        with self._environment.begin() as txn:
            cursor = txn.cursor(db=self._tables.lists)
            more = cursor.first()
            for number in range(MANIFEST_BUCKETS):
                held = set()
                while more and cursor.key()[0] == number:
                    held.add(cursor.key())
                    more = cursor.next()
                for key in self._files.settle(number, held):
                    raw = txn.get(key, db=self._tables.records)
                    if raw is not None:
                        self.note_damage(decode_record(raw))


def _is_no_room(error: Exception) -> bool:
    """Return True if the error means that the disk or the LMDB map is full, rather than a disk failure."""
    if isinstance(error, OSError):
        return error.errno in _NO_ROOM
    return isinstance(error, lmdb.MapFullError | lmdb.DiskError)
