"""A web server's page storage: append-only segment files for small pages, separate files for large pages, and
an LMDB index.

A commit appends one record (a frame) to a segment file and syncs once. Only the writer thread may call
`commit` and `rest`. Any thread may read concurrently.
"""

import errno
import logging
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

import lmdb
import msgspec
from msgspec.structs import replace

from dws.errors import Refused
from dws.primitives.grouping import grouped
from dws.protocol.capacity import is_control_record
from dws.protocol.limits import CHUNK_BYTES, GIB, KIB, MANIFEST_BUCKETS, MIB, PAGE_MAX_BYTES, REFUSAL_MEMORY_S
from dws.protocol.messages import Span
from dws.protocol.names import MASK_64, MULTIPART_PARTS, record_hash
from dws.runtime.files.store_directory import (
    CATALOG_NAME,
    DISK_RESERVE_BYTES,
    RESERVE_NAME,
    SEGMENTS_NAME,
    STORE_NAME,
    DirectoryLock,
    ReadOnly,
    if_space,
    make_directory,
    move_lock_to_disk,
    open_environment,
    refuse_foreign,
    sync_directory,
)
from dws.stores.checkpoint_pace import CheckpointPace
from dws.stores.interface import (
    GOOD,
    Blob,
    DiscardStaged,
    DropRecords,
    EraseStep,
    Identity,
    KeepCursor,
    LinkStaged,
    OpResult,
    PageStoreOp,
    Part,
    Remember,
    SetAside,
    StoreBatch,
    StoreUsage,
    TakeBack,
    WriteStaged,
)
from dws.stores.lmdb_space import Preallocation, Shrinker, is_out_of_space
from dws.stores.pages.compaction import Compactor
from dws.stores.pages.control_reserve import ControlReserve, inodes_of, lacks_inodes
from dws.stores.pages.erasing import Eraser
from dws.stores.pages.page_files import FileSlice, PageFiles
from dws.stores.pages.page_index import Edits, IndexCounters, IndexView, LiveBytes
from dws.stores.pages.page_log import split_tombstones
from dws.stores.pages.page_reader import RESOURCE_ERRORS, PageReader
from dws.stores.pages.page_tables import IndexDamaged, open_tables, page_key_of, record_key, verified
from dws.stores.pages.page_transaction import FreeSpace, PageTransaction, StoreParts, full
from dws.stores.pages.quarantine import Quarantine, Steps
from dws.stores.pages.recovery import RecoveredState, resume, write_checkpoint
from dws.stores.pages.segments import SEGMENT_BYTES, Segments, unpack_extent
from dws.stores.pages.staged_files import SHARED_PARTS_NAME, STAGING_NAME, Gap, StagedFiles

_log = logging.getLogger("dws.store")

#: A busy writer checkpoints the index after this many pending page updates, or after this long. That limits
#: the replay after a crash, and the delay until other processes see a commit.
_PENDING_MAX: Final = 10_000
_CHECKPOINT_S: Final = 1.0
#: The compaction budget of each commit: a fixed number of bytes, plus a multiple of the bytes it deletes.
_MOVED_BYTES: Final = 64 * KIB
_MOVED_FOR_DROPPED: Final = 2
#: While the writer is idle: the delay before a checkpoint or compaction step, and the size of each step.
_IDLE_S: Final = 0.05
_MOVED_IDLE_BYTES: Final = MIB
#: The most that a commit compacts to make space for its own data. More would look like a hung disk.
_MOVED_FOR_SPACE_BYTES: Final = 16 * MIB
#: The size of each step that rewrites a segment for an erasure.
_MOVED_ERASING_BYTES: Final = 2 * MIB
#: The part of the reserve that emptying a segment leaves for the index.
_INDEX_RESERVE_BYTES: Final = 4 * MIB
#: A full disk accepts writes again only with this much free space, so that its state does not flap.
_FULL_RECOVERY_BYTES: Final = 4 * MIB
#: A disk with fewer free inodes counts as full. Deleting pages and restarting need new files too.
_INODES_RESERVE: Final = 16
#: Hard links to a damaged file that are reported at once. The rest follow when these are quarantined.
_LINKS_MAX: Final = 500
#: A step that compares large pages' files with the index begins no further directory after this many files.
_RECONCILED_FILES: Final = 2_000
#: The maximum number of tombstones that are copied into one frame when their segment is deleted.
_CARRIED_MAX: Final = 8_192

#: The space that the index holds for a full disk.
_PREALLOCATION_MIN_BYTES: Final = 4 * MIB
_PREALLOCATION_MAX_BYTES: Final = 64 * MIB

#: Operations that are applied in a transaction.
Recorded = StoreBatch | DropRecords | Remember | SetAside | KeepCursor


class _Refusal(NamedTuple):
    size_bytes: int
    until: float
    is_unforeseen: bool


class RefusedWrites:
    """The last write that found no space. The writer thread records it, and any thread may ask for it."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._last: _Refusal | None = None

    def refused(self, size_bytes: int, *, is_unforeseen: bool) -> None:
        """Record a refusal. It is unforeseen if the disk showed free space, as it does under a user quota."""
        self._last = _Refusal(size_bytes, self._clock() + REFUSAL_MEMORY_S, is_unforeseen)

    def written(self, size_bytes: int) -> None:
        if self._last and size_bytes >= self._last.size_bytes:
            self._last = None

    def size_bytes(self, free_bytes: Callable[[], int]) -> int:
        """Return the size of a recently refused write that would probably be refused again, or 0."""
        last = self._last
        if last and self._clock() < last.until and (last.is_unforeseen or last.size_bytes > free_bytes()):
            return last.size_bytes
        return 0


class OpGroup:
    """Page store operations that will share a transaction. `indexes` has each one's position in the list
    passed to `commit`, so that results can be returned in order."""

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

    def must_commit_before(self, op: PageStoreOp) -> bool:
        """Return True if this group must commit before `op` runs, because both may use the same files."""
        if isinstance(op, LinkStaged | EraseStep | TakeBack):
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


def _may_use_reserve(op: Recorded) -> bool:
    if isinstance(op, StoreBatch):
        return all(is_control_record(blob.record.name, blob.record.size) for blob in op.blobs)
    return isinstance(op, DropRecords | Remember)


class LmdbPageStore(PageReader):
    """A web server's page store on disk. Opening it locks the directory and records a new process start."""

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
        is_checked: bool = True,
        is_shared: bool = False,
    ) -> None:
        """Open or create the store. The three size limits may differ from one open to the next.

        `quota_bytes` limits stored and staged page content, `set_aside_bytes` the quarantine, and `map_bytes`
        the LMDB index file. If the caller already holds the directory's `lock`, it passes it and keeps it.
        Pass `is_shared` if an HTTP process serves the store, so that the index gets every commit promptly.

        Raises Refused (in use, or not a store), ConfigError (no map), OSError, lmdb.Error or SyncFailed.
        """
        self.path = path
        self.quota_bytes = quota_bytes
        self.identity: Identity
        self._counters: IndexCounters
        self._live: LiveBytes
        self._checksum: bytes  # of the last checkpoint
        self._scrubbed: bytes
        self._failure: BaseException | None = None
        self._clock = clock
        self._written_at = self._committed_at = clock()
        self._pace, self._is_shared = CheckpointPace(), is_shared
        # The error of the last index checkpoint, or empty if it succeeded.
        self._index_error = ""
        self.is_disk_full = False
        """True if the last call to `usage` found the disk full."""
        self.inodes = self.inodes_free = 0
        """The file system's inodes at the last call to `usage`, or 0 if it has no fixed number."""
        self._refusals = RefusedWrites(clock)
        self._reported_links: set[bytes] = set()
        self.is_checked = is_checked
        """False while a consistency check is pending. Files that the index lacks are kept until then."""
        self._reconciled = 0  # the number of page directories that were compared with the index
        self._pinned: set[int] = set()  # segments without pages that mostly hold tombstones still in use
        make_directory(path)
        with ExitStack() as undo:
            self._lock = DirectoryLock(path) if lock is None else None
            if self._lock is not None:
                undo.callback(self._lock.close)
            refuse_foreign(path, CATALOG_NAME, "balancer")
            open_index = partial(open_environment, map_bytes=map_bytes, databases=8, readahead=False)
            environment = open_index(path / STORE_NAME)
            undo.callback(environment.close)
            segments = Segments(path / SEGMENTS_NAME, path / RESERVE_NAME)
            undo.callback(segments.close)
            super().__init__(environment, open_tables(environment), PageFiles(path / "pages"), segments)
            self._segment_log = segments
            self._frame_scrub = segments.scrub(clock)
            self._staged = StagedFiles(path / STAGING_NAME)
            self.quarantine = Quarantine(path / "quarantine", set_aside_bytes)
            reserve = ControlReserve(path / RESERVE_NAME, segments)
            self._preallocation = Preallocation(
                environment, _PREALLOCATION_MIN_BYTES, _PREALLOCATION_MAX_BYTES
            )
            self._shrinker = Shrinker(self._preallocation, open_index, self._adopt, clock)
            self._recover(random_bytes)
            self._shared_parts_file = path / SHARED_PARTS_NAME
            self._staged.shared.load(self._shared_parts_file, self._size_of)
            compactor = Compactor(
                segments, self._live, lambda: (key for key, _ in self._items("records")), self.note_damage
            )
            self._parts = StoreParts(
                segments, compactor, self._files, self._staged, self.quarantine, self.check,
                self._report_links, reserve,
            )  # fmt: skip
            self._eraser = Eraser(
                path, segments, self.quarantine, self._has_small_page, self._rewrite, self._reconcile_files
            )
            self._taking_back: Steps[None] | None = None
            self._carry(b"")
            if is_checked:
                self._reconcile_files()
            sync_directory(path)
            undo.pop_all()

    def close(self) -> None:
        """Close the store and unlock its directory. Call this after the other threads have stopped."""
        with ExitStack() as cleanup:
            if self._lock is not None:
                cleanup.callback(self._lock.close)
            cleanup.callback(move_lock_to_disk, self.path / STORE_NAME)
            cleanup.callback(super().close)
            cleanup.callback(self._shrinker.close)
            cleanup.callback(self._staged.close)
            if self._failure is None:
                self._failure = Refused("the store is closed")
                self._checkpoint()

    @property
    def number(self) -> int:
        """The sequence number of the newest entry in this store's log of added and deleted pages."""
        return self._counters.state.number

    def summary(self) -> tuple[int, list[int]]:
        """Return the change counter and checksums of the stored page list, for the balancer to compare."""
        state = self._counters.state
        return state.number, list(state.sums)

    def usage(self) -> StoreUsage:
        """Return the number of pages, their total size, and the free space."""
        disk = os.statvfs(self.path)
        self.inodes, self.inodes_free = inodes_of(disk)
        state, free = self._counters.state, _free_bytes(disk)
        if self._can_move(free):
            free += self._parts.compactor.waste()
        if self._index_error or lacks_inodes(disk, _INODES_RESERVE):
            free = 0
        self.is_disk_full = free < (_FULL_RECOVERY_BYTES if self.is_disk_full else 1)
        free = 0 if self.is_disk_full else max(0, min(self._quota_free(), free))
        return StoreUsage(state.pages, max(0, state.bytes - self._staged.shared.stored_bytes), free)

    @property
    def refused_bytes(self) -> int:
        """The size of a recent write for which there is still no space, or 0."""
        return self._refusals.size_bytes(lambda: self.usage().bytes_free)

    def place(self) -> bytes:
        """Return the saved position of the background corruption scan."""
        return self._scrubbed

    def check(self, parts: Sequence[Part]) -> list[int]:
        """Verify ranges of pages, and let compaction try again if a page that it could not move is intact."""
        verdicts, stuck = super().check(parts), self._parts.compactor.stuck
        for part, verdict in zip(parts, verdicts, strict=True) if stuck else ():
            extent = self.extent(part.name, part.version)
            if verdict == GOOD and extent and unpack_extent(extent)[0] in stuck:
                stuck.clear()
        return verdicts

    def scrub_frames(self, count: int) -> None:
        """Verify the metadata of the next `count` frames. Checker thread only."""
        try:
            if len(list(islice(self._frame_scrub, count))) < count:
                self._frame_scrub = self._segment_log.scrub(self._clock)
        except OSError as error:
            _log.warning("%s: cannot verify the segments now: %s", self.path, error)

    # -- writing -----------------------------------------------------------------------

    def commit(self, ops: Sequence[PageStoreOp]) -> list[OpResult]:
        """Execute the operations in order, durably, and return one result for each.

        Raises SyncFailed, OSError or lmdb.Error if the disk fails, and then Refused on every later call until
        the store is reopened. ReadOnly also stops all writes, but committed data remains readable.
        """
        if self._failure is not None:
            raise Refused(f"{self.path}: an earlier commit failed ({self._failure}); reopen the store")
        with self._stop_on_failure():
            results = self._commit(ops)
            self._committed_at = self._clock()
            self._checkpoint_if_due()
            self._shrinker.step()  # a busy writer never rests
            return results

    def rest(self) -> float | None:
        """Reclaim disk space or flush the index to LMDB while the writer is idle. Return the seconds until
        this should be called again, or None if not before the next commit. Raises like `commit`."""
        if self._failure is not None:
            return None
        with self._stop_on_failure():
            waits = self._work_while_idle(), self._shrinker.step()
            return min((wait_s for wait_s in waits if wait_s is not None), default=None)

    def _work_while_idle(self) -> float | None:
        free, compactor = self._disk_free(), self._parts.compactor
        self._prepare_rewrites(free)
        all_waste = free < compactor.waste() or compactor.is_mostly_waste()
        is_large = self._segment_log.end.offset > _MOVED_IDLE_BYTES
        if all_waste and is_large and self._can_move(free) and compactor.ends_in_waste():
            self._segment_log.rotate()  # the active segment is never compacted
        if self._can_move(free) and compactor.is_wanted(all_waste=all_waste):
            self._transact([], _MOVED_IDLE_BYTES, all_waste=all_waste)
            self._checkpoint_if_due()
            return _IDLE_S
        if self._written_end == self._segment_log.end:
            return self._reconcile_while_idle()
        wait_s = self._checkpoint_at(self._committed_at + _IDLE_S) - self._clock()
        if wait_s <= 0:
            self._checkpoint()
            return _IDLE_S if self._index_error or self._reconciled < MANIFEST_BUCKETS else None
        return wait_s

    def _prepare_rewrites(self, free_bytes: int) -> None:
        """Let compaction reach the damaged and outdated segments, if the disk has room for that."""
        log = self._segment_log
        self._parts.compactor.has_room = has_room = free_bytes > _MOVED_FOR_SPACE_BYTES
        if has_room and (log.end.segment in log.damaged or log.end.segment in log.outdated):
            log.rotate()

    def _edits(self, held: "lmdb.Transaction[bytes]") -> Edits:
        self._check_index_is_current(held)
        return Edits(self._pending.tables, held, self._pending, self._counters, self._live)

    def _check_index_is_current(self, txn: "lmdb.Transaction[bytes]") -> None:
        """Raise IndexDamaged if a damaged header or lock file has sent LMDB back to an earlier state."""
        if txn.get(b"checksum", db=self._pending.tables.meta) != self._checksum:
            raise IndexDamaged("the index has lost its last checkpoint")

    @contextmanager
    def _stop_on_failure(self) -> Iterator[None]:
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
        group = OpGroup()
        for index, op in enumerate(ops):
            if group.must_commit_before(op):
                self._commit_group(group, results)
                group = OpGroup()
            if isinstance(op, WriteStaged | DiscardStaged):
                results[index] = self._stage(op)
            elif isinstance(op, LinkStaged):
                results[index] = self._link(op)
            elif isinstance(op, EraseStep):
                results[index] = self._eraser.step(op)
            elif isinstance(op, TakeBack):
                results[index] = self._take_back(op)
            else:
                group.add(index, op)
        self._commit_group(group, results)
        return results

    def _commit_group(self, group: OpGroup, results: list[OpResult]) -> None:
        if group.ops:
            for index, result in zip(group.indexes, self._transact(group.ops), strict=True):
                results[index] = result

    def _transact(
        self, ops: list[Recorded], moved_bytes: int = 0, *, all_waste: bool = False
    ) -> list[OpResult]:
        """Run the operations in one transaction, or one by one if there is no space for all of them."""
        space = self._make_space_for(ops) if ops else self._free_space()
        self._parts.reserve.refill(*space)
        self._prepare_rewrites(space.disk)
        before_bytes = self._counters.state.bytes
        # This transaction only reads. It lets fault drills stall a commit by holding LMDB's write lock.
        with self._environment.begin(write=True) as held:
            edits = self._edits(held)
            rotate = all_waste and self._parts.compactor.ends_in_waste()
            txn = PageTransaction(self._parts, edits, self.identity, space, rotate=rotate)
            try:
                results = [txn.apply(op) for op in ops]
                enough = _MOVED_BYTES + _MOVED_FOR_DROPPED * edits.freed_bytes
                if moved_bytes or self._can_move(space.disk):
                    txn.compact(moved_bytes or enough, all_waste=all_waste)
                written = txn.commit()
            except Exception as error:
                if not is_out_of_space(error, self.path):
                    raise
                txn.abandon()
                refusal = str(error)
            else:
                refusal = ""
                if written is not None:
                    self._counters = edits.merge()
                    self.identity = txn.identity
                    self._scrubbed = self._scrubbed if written.cursor is None else written.cursor
        if not refusal:
            txn.settle()
            if txn.removes_files:
                # Other processes see only the checkpointed index. They serve large pages from files, and
                # would consider a page damaged if its file were gone.
                self._checkpoint()
            txn.finish()
            self._staged.shared.save(self._shared_parts_file)
            self._refusals.written(self._counters.state.bytes - before_bytes)
            return results
        if len(ops) == 1 and not (_may_use_reserve(ops[0]) and self._parts.reserve.use()):
            return [self._refuse(ops[0], refusal)]
        return [self._transact([op])[0] for op in ops]

    def _checkpoint_if_due(self) -> None:
        if self._clock() >= self._checkpoint_at(self._written_at + _CHECKPOINT_S):
            self._checkpoint()

    def _checkpoint_at(self, earliest: float) -> float:
        """Return the time of the next checkpoint. It is `earliest` in a burst, or if work waits for it."""
        log, pending = self._segment_log, len(self._pending.places) + len(self._pending.lists)
        if pending >= _PENDING_MAX:
            return self._written_at
        if (due_at := self._pace.due_at(pending, self._clock())) <= earliest:
            return earliest
        needs_space = self.is_disk_full or self._index_error or self._unused_segments()
        needs_repair = log.damaged or log.outdated or self._reconciled < MANIFEST_BUCKETS
        return earliest if self._is_shared or self._pending.inline or needs_space or needs_repair else due_at

    def _unused_segments(self) -> set[int]:
        log = self._segment_log
        unused = log.sizes.keys() - self._live.by_segment.keys() - {log.end.segment}
        return unused - (self._pinned - log.damaged)

    def _checkpoint(self) -> None:
        """Write pending index updates to LMDB, then delete the segment files that hold only deleted pages."""
        if not self._write_index():
            return
        if [each for each in sorted(self._unused_segments()) if self._retire(each)]:
            self._pinned.clear()
            self._write_index()
        self._preallocation.refill()

    def _retire(self, segment: int) -> bool:
        """Delete a segment without pages, and keep the tombstones that other segments need. Return False if
        that would free too little space."""
        log = self._segment_log
        rows = partial(self._items, "tombstones", segment.to_bytes(4), 16)

        def needed() -> Iterator[bytes]:
            tombstones = (each for key, row in rows() for each in split_tombstones(verified(row, key)))
            return (each for each in tombstones if unpack_extent(each)[0] in log.sizes)

        def carry() -> bool:
            is_carried = all(self._carry(b"".join(some)) for some in grouped(needed(), _CARRIED_MAX))
            return is_carried and (log.end.offset > 0 or self._carry(b""))

        if segment not in log.damaged | log.outdated and sum(map(len, needed())) > SEGMENT_BYTES // 2:
            self._pinned.add(segment)
            return False
        is_carried = carry()
        log.remove(segment)
        if not is_carried:
            carry()  # if the disk is still full, a rebuilt index may list some deleted pages
        self._pending.tombstones.update({key: None for key, _ in rows()})
        return True

    def _carry(self, tombstones: bytes) -> bool:
        """Append a frame with the identity and these tombstones. Return False if the disk is full."""
        before = self._counters
        with if_space(), self._environment.begin() as held:
            edits = self._edits(held)
            txn = PageTransaction(self._parts, edits, self.identity, FreeSpace(0, 0), rotate=False)
            txn.commit(tombstones)
            self._counters = edits.merge()
        return self._counters is not before

    def _write_index(self) -> bool:
        """Write the pending index updates to LMDB. Return False if there is no space for them."""
        with self._environment.begin() as txn:
            self._check_index_is_current(txn)
        self._written_at = self._clock()
        end, tables = self._segment_log.end, self._pending.tables
        known = RecoveredState(self._counters, self._live, self._pending, self.identity, self._scrubbed)
        try:
            self._checksum = write_checkpoint(self._environment, tables, known, self._segment_log)
        except Exception as error:
            if not is_out_of_space(error, self.path):
                raise
            # The data is safe in the segments.
            if not self._index_error:
                _log.error("%s: not enough space to grow the index: %s", self.path, error)
            self._index_error = str(error)
            return False
        self._index_error = ""
        self._pace.written()
        self._shrinker.note(self._pending.written_rows())
        self._pending, self._written_end = IndexView(self._environment, tables), end
        return True

    def _adopt(self, environment: lmdb.Environment) -> None:
        self._pending = self._pending.over(environment, open_tables(environment))
        self._probe.reopen()

    def _refuse(self, op: Recorded, reason: str) -> OpResult:
        self._refusals.refused(_bytes_of(op), is_unforeseen=True)
        return full(_bytes_of(op), self._free_space().disk, f"on the disk: {reason}")

    def _stage(self, op: WriteStaged | DiscardStaged) -> OpResult:
        if isinstance(op, DiscardStaged):
            for handle in op.handles:
                self._staged.discard(handle)
            return OpResult()
        end = op.offset + len(op.data)
        if end > PAGE_MAX_BYTES:
            return OpResult(code="over-bound", text=f"file too large: {end:,} bytes, max {PAGE_MAX_BYTES:,}")
        growth = max(0, end - (self._staged.size(op.handle) or 0))
        quota, disk = self._quota_free(), self._disk_free()
        fits = growth <= min(quota, disk)
        is_free = op.origin is not None and self._is_free(op.handle, op.origin)
        try:
            shared = self._share_origin(op) if fits or is_free else 0
            if not fits and (not shared or shared < growth):
                self._refusals.refused(end, is_unforeseen=False)
                return full(growth, min(quota, disk), "under the quota" if quota < disk else "on the disk")
            if not shared or shared < len(op.data):
                rest = memoryview(op.data)[shared:]
                self._staged.write(op.handle, op.offset + shared, rest, op.is_background)
            self._staged.add_checksums(op.handle, op.offset, op.data)
        except Gap as gap:
            return OpResult(code="bad-request", text=str(gap))
        except (OSError, lmdb.Error) as error:
            if not is_out_of_space(error, self.path):
                raise
            self._refusals.refused(end, is_unforeseen=True)
            return full(growth, disk, f"on the disk: {error}")
        return OpResult()

    def _share_origin(self, op: WriteStaged) -> int:
        """Append what is possible of a write by sharing its origin's files. Return the number of bytes."""
        if op.origin is None or op.offset != (self._staged.size(op.handle) or 0):
            return 0
        # The origin may be gone, or the file system may refuse the link. The caller writes what is missing.
        with suppress(OSError):
            self._share(op.handle, op.origin)
        return (self._staged.size(op.handle) or 0) - op.offset

    def _share(self, handle: int, origin: Span) -> bool:
        """Append a range of a stored page to a staged page through hard links. Return False if only a part
        of the range, or nothing, was appended. Raises OSError."""
        key, before_bytes = record_key(origin.name, origin.version), self._staged.bytes
        slices = self._files.slices(key, origin.start, origin.end)
        try:
            return all(self._staged.share(handle, each) for each in slices)
        finally:
            if self._is_free(handle, origin):
                self._staged.shared.add(handle, key, self._staged.bytes - before_bytes)

    def _is_free(self, handle: int, origin: Span) -> bool:
        """Return True if a staged page can link a range of a stored page without adding to the usage."""
        key, is_part = record_key(origin.name, origin.version), origin.name.startswith(MULTIPART_PARTS)
        return is_part and self._staged.shared.can_add(handle, key, origin.start)

    def stage_files(self, handle: int, slices: Iterable[FileSlice]) -> None:
        """Stage a large page of another store through hard links. Writer thread only. Raises OSError."""
        for each in slices:
            self._staged.share(handle, each)

    def _take_back(self, op: TakeBack) -> OpResult:
        with suppress(StopIteration):
            if self._taking_back:
                return OpResult(quarantined=self._taking_back.send(op.records))
            self._taking_back = self.quarantine.take_back(self._segment_log, self.record, self._store_again)
            return OpResult(quarantined=next(self._taking_back))
        self._taking_back = None
        return OpResult()

    def _store_again(self, blob: Blob, files: Iterable[FileSlice]) -> bool:
        with suppress(OSError):  # the page is then rejected as incomplete
            self.stage_files(blob.staged, files)
        batch = StoreBatch([blob], self.identity.incarnation, self.identity.start_epoch)
        result, _ = self._commit([batch, DiscardStaged([blob.staged])])
        if result.code:
            _log.warning("cannot take back %s from the quarantine now: %s", blob.record.name, result.text)
        return not result.code

    def _link(self, op: LinkStaged) -> OpResult:
        record = self.record(op.part.name, op.part.version)
        if record is None or self.check([op.part]) != [GOOD]:
            return OpResult(code="not-held", text="cannot hard-link the page: no intact copy on this server")
        start = self._staged.size(op.handle) or 0
        end = record.size if op.is_last else (op.part.chunk + op.part.chunks) * CHUNK_BYTES
        origin = Span(record.name, record.version, start, end)
        # A copy counts fully against the quota, because it may outlive a restart together with its original.
        if record.size - start > self._quota_free() and not self._is_free(op.handle, origin):
            return full(record.size - start, self._quota_free(), "under the quota")
        try:
            if self._share(op.handle, origin):
                return OpResult()
            reason = "the page was stored again in other files"
        except (OSError, lmdb.MapFullError) as error:
            # The file system may not support hard links, or a file may be at its link limit.
            reason = str(error)
        return OpResult(code="refused", text=f"cannot create a hard link: {reason}")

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

    def _size_of(self, key: bytes) -> int:
        return record.size if (record := self._record(key)) else 0

    def _has_small_page(self, key: bytes) -> bool:
        with self._environment.begin() as txn:
            return self._get("places", key, self._pending, txn) is not None

    def _rewrite(self, segment: int) -> str:
        """Move some live pages out of a segment, and delete it if none are left. Return any obstacle."""
        compactor, live = self._parts.compactor, self._live.by_segment
        no_space = f"the disk is full; free {SEGMENT_BYTES // MIB} MiB, and erase again"
        if segment == self._segment_log.end.segment:
            self._parts.reserve.refill(*self._free_space())
            if self._segment_log.is_on_reserve:
                return no_space
            self._segment_log.rotate()
        if segment in live and segment not in compactor.stuck and _fits(live[segment], self._disk_free()):
            compactor.required.add(segment)
            self._transact([], _MOVED_ERASING_BYTES)
            if segment in compactor.required:
                return ""
        if segment not in live:
            self._segment_log.outdated.add(segment)  # delete it however many tombstones it has
            self._pinned.discard(segment)
        self._checkpoint()
        if segment not in self._segment_log.sizes:
            return ""
        if segment in compactor.stuck:
            return "it has damaged or unreadable files; erase again once they are repaired or removed"
        return no_space

    # -- free space ----------------------------------------------------------------------

    def _free_space(self) -> FreeSpace:
        return FreeSpace(self._quota_free(), 0 if self._index_error else self._disk_free())

    def _make_space_for(self, ops: list[Recorded]) -> FreeSpace:
        """Return the free space, after compacting if the disk is too full for these operations."""
        budget = _MOVED_FOR_SPACE_BYTES
        # The size of the operations is computed only if the disk has less free space than garbage.
        while (space := self._free_space()).disk < (waste := self._parts.compactor.waste()) and budget > 0:
            needed = sum(map(_bytes_of, ops))
            if not needed or not space.disk < needed < waste or not self._can_move(space.disk):
                break
            step_bytes = min(budget, SEGMENT_BYTES)
            budget -= step_bytes
            self._transact([], step_bytes, all_waste=True)
            self._checkpoint()
            if self._parts.compactor.waste() >= waste:
                break
        return space

    def _can_move(self, free_bytes: int) -> bool:
        """Return True if the disk has enough free space for the copies that compaction writes."""
        # A segment frees no space until it is empty, so stopping halfway would leave the disk full for good.
        left_bytes = self._parts.compactor.bytes_to_move()
        if left_bytes is not None and _fits(left_bytes, free_bytes):
            return True
        return free_bytes + DISK_RESERVE_BYTES > 2 * _MOVED_FOR_SPACE_BYTES

    def _quota_free(self) -> int:
        return self.quota_bytes - self._counters.state.bytes - self._staged.bytes + self._staged.shared.bytes

    def _disk_free(self) -> int:
        return _free_bytes(os.statvfs(self.path))

    # -- opening -------------------------------------------------------------------------

    def _recover(self, random_bytes: Callable[[int], bytes]) -> None:
        """Load the store's state from disk, and save a new id for this process start (`incarnation`)."""
        tables = self._pending.tables
        try:
            known = resume(self._environment, tables, self._segment_log)
        except (ValueError, msgspec.DecodeError) as error:
            raise Refused(f"{self.path} is a damaged store: {error}") from error
        last = known.identity or Identity(random_bytes(16), 0)
        starts = (last.incarnation >> 32) + 1
        self.identity = replace(last, incarnation=starts << 32 | int.from_bytes(random_bytes(4)))
        self._counters, self._live, self._scrubbed = known.counters, known.live, known.cursor
        self._written_end = self._segment_log.end
        self._checksum = write_checkpoint(
            self._environment, tables, known._replace(identity=self.identity), self._segment_log
        )

    def _reconcile_while_idle(self) -> float | None:
        try:
            return None if not self.is_checked or self._reconcile_files() else _IDLE_S
        except OSError as error:
            if error.errno not in RESOURCE_ERRORS:
                raise
            _log.warning("%s: cannot list the page files now: %s", self.path, error)
            return None

    def _reconcile_files(self) -> bool:
        """Delete page files that are not in the index, and report indexed pages without a file as damaged.

        Each call does one step, and returns True if all directories are done. The first step runs when the
        store is opened, and the others while the writer is idle.
        """
        files = 0
        while self._reconciled < MANIFEST_BUCKETS and files < _RECONCILED_FILES:
            held = {key for key, _ in self._items("lists", self._reconciled.to_bytes())}
            found = self._files.keys_in(self._reconciled)
            if orphans := found - held:
                self._delete_orphans(self._reconciled, orphans)
            for record in filter(None, map(self._record, held - found)):
                self.note_damage(record)
            files += len(held)
            self._reconciled += 1
        return self._reconciled == MANIFEST_BUCKETS

    def _delete_orphans(self, bucket: int, orphans: set[bytes]) -> None:
        """Delete page files, if the checksum of their bucket proves that the store has no such pages."""
        keys = (key for key, _ in self._items("records", bucket.to_bytes()) if key not in orphans)
        total = sum(record_hash(page_key_of(key), int.from_bytes(key[1:9])) for key in keys)
        if total & MASK_64 != self._counters.state.sums[bucket]:
            raise IndexDamaged("the store's records do not match its counters")
        for key in orphans:
            self._files.remove(key)


def _free_bytes(disk: os.statvfs_result) -> int:
    """Return the space for new pages. It is negative if a part of the reserve is used."""
    free_bytes = disk.f_bavail * disk.f_frsize - DISK_RESERVE_BYTES
    if not lacks_inodes(disk, _INODES_RESERVE):
        return free_bytes
    # Compaction may use the reserve only while it can create a segment file.
    return min(0, free_bytes) if disk.f_favail else -DISK_RESERVE_BYTES


def _fits(moved_bytes: int, free_bytes: int) -> bool:
    """Return True if compaction can copy this many bytes, with the help of the disk's reserve."""
    return moved_bytes + _INDEX_RESERVE_BYTES < free_bytes + DISK_RESERVE_BYTES
